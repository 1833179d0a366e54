"""Errors cross process boundaries, as from a Dask worker or a child process."""

import inspect
import pickle

import pytest

from contracts import errors
from responder.flag_services.rollback import DryRun

ERROR_TYPES = [
    DryRun,
    *(found for found in vars(errors).values() if inspect.isclass(found) and issubclass(found, Exception)),
]


@pytest.mark.parametrize("error_type", ERROR_TYPES)
def test_an_error_keeps_its_class_message_and_fields_in_a_pickle(error_type):
    has_own_arguments = inspect.isfunction(error_type.__init__)
    error = error_type(*(inspect.signature(error_type).parameters if has_own_arguments else ["message"]))

    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - our own

    assert (type(copy), str(copy), vars(copy)) == (error_type, str(error), vars(error))
