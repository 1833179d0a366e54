"""A lake whose split ramps from 20% to 50% while its metric rises, so that pooled means are wrong."""

import pytest

from tests.support.readout.lakes import FLAG, Unit, experiment, written


@pytest.fixture(scope="package")
def lake(tmp_path_factory):
    early = [unit for unit in experiment(1200, control=0.3, candidate=0.3, share=0.2) if unit.minute < 7200]
    later = [unit for unit in experiment(1200, control=0.7, candidate=0.8, seed=2) if unit.minute >= 7200]
    units = [*early, *(Unit(f"later-{unit.name}", unit.variation, unit.minute, unit.resolved) for unit in later)]
    units.append(Unit("silent", "candidate", 8000, None))
    flag = FLAG.replace("  allocation: {control: 0.5, candidate: 0.5}\n", "")
    return written(tmp_path_factory.mktemp("results") / "lake", units, flag)
