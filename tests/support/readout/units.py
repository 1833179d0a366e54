"""Looks up one unit, as `evidence unit` does."""

from operations.live_facts import create_live_facts
from readout.observe.unit.path import UnitLookup


def read_unit_path(lake, unit):
    return UnitLookup.read(lake, unit, create_live_facts).judge()
