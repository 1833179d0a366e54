"""A lake of local imports has no worker that could upgrade it."""

import pytest

from contracts.errors import LakeError
from runtime.clock import Clock
from sinks.committing import manifest
from sinks.maintenance import forgetting, takeover
from sinks.storage import LocalStorage
from tests.support.exported_tables import forget, new_id
from tests.support.importing_user import User, tickets
from tests.support.readout.releases import Play

pytestmark = pytest.mark.slow


def begin_next_format(monkeypatch):
    version = manifest.SCHEMA_VERSION + 1
    for module in (manifest, forgetting, takeover):
        monkeypatch.setattr(module, "SCHEMA_VERSION", version)


def test_forget_upgrades_a_lake_of_imports(tmp_path, monkeypatch):
    User(tmp_path).imports("x.csv", *tickets(10), flag="x")
    begin_next_format(monkeypatch)
    remover = forgetting.UnitRemover(LocalStorage(tmp_path / "lake"), ["t5"], clock=Clock().now, new_id=new_id)
    assert remover.forget(0).files
    assert not remover.forget(0).files


def test_forget_stops_no_older_worker(tmp_path, monkeypatch):
    play = Play(tmp_path)
    play.call(1, "ada", "control")
    play.work()
    begin_next_format(monkeypatch)
    with pytest.raises(LakeError, match="start a new worker"):
        forget(play, "ada")
