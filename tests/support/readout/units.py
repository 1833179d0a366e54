"""Looks up one unit, as `evidence unit` does."""

from readout.observe.unit.path import UnitLookup


def read_unit_path(lake, unit):
    return UnitLookup.read(lake, unit).judge()
