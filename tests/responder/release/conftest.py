"""A flag in each service that can set splits."""

import pytest

from tests.support.flag_services.splits import FLAGS


@pytest.fixture(params=FLAGS)
def flag(request, tmp_path):
    with FLAGS[request.param](tmp_path, lambda: 0) as hosted:
        yield hosted
