"""A new user's folder."""

import pytest

from tests.support.importing_user import User


@pytest.fixture
def user(tmp_path):
    return User(tmp_path)
