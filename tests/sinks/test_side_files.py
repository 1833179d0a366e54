"""`evidence forget` names the files from which it cannot erase an ID."""

import pytest

from sinks.maintenance.mentions import MentionEraser
from sinks.maintenance.side_files import unreachable_files
from tests.support.lake.memory_storage import MemoryStorage


@pytest.mark.parametrize("name", ["contracts/ab12.yaml", "plans/ab12.yaml", "steps/ab12/000000.json"])
def test_a_flag_file_or_step_that_names_a_forgotten_user_is_reported(name):
    storage = MemoryStorage()
    storage.create_once(name, b'{"included": [["email", "ann@example.com"]]}')

    [warning] = unreachable_files(storage, MentionEraser(["ann@example.com"], str.upper, ()))
    assert f"{name} contains ann@example.com" in warning
    assert not [*unreachable_files(storage, MentionEraser(["bob@example.com"], str.upper, ()))]
