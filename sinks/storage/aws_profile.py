"""The credentials of an AWS profile, which may be renewed while a process runs. Needs the extra `aws`."""

import os
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from botocore.exceptions import BotoCoreError, ClientError
from obstore.auth.boto3 import Boto3CredentialProvider

from contracts.errors import SettingsError, StorageUnavailable

if TYPE_CHECKING:
    from obstore.store import S3Credential

REUSE_S: Final = 5.0
"""How long keys are used before they are looked up again. The lookup is local, unless they are about to expire."""


class ProfileCredentials:
    """A credential provider for obstore.

    botocore renews keys that state their expiry, such as those of a role or a `credential_process`. But it reads a
    profile's files only once. So this class starts a new session whenever those files have changed.
    """

    def __init__(self, profile: str) -> None:
        """Raise SettingsError if the profile has no credentials."""
        self._profile = profile
        self._paths = [
            Path(os.path.expandvars(os.environ.get(variable, f"~/.aws/{name}"))).expanduser()
            for variable, name in (("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config"))
        ]
        self._files = self._read_files()
        try:
            self._provider = Boto3CredentialProvider()
        except (BotoCoreError, ValueError) as error:
            raise SettingsError(f"AWS_PROFILE={profile}: {error}; see ~/.aws/config") from None
        self.config = self._provider.config
        """obstore takes the profile's region from here."""
        self._keys: S3Credential | None = None
        self._reuse_until = 0.0

    def __call__(self) -> S3Credential:
        """Return the current keys. obstore calls this before each request, as it does for keys that expire soon."""
        if self._keys is None or time.monotonic() >= self._reuse_until:
            self._follow_files()
            try:
                self._keys = self._provider()
            except (BotoCoreError, ClientError, OSError, RuntimeError, ValueError) as error:
                raise StorageUnavailable(f"AWS_PROFILE={self._profile} gives no keys: {error}") from None
            self._reuse_until = time.monotonic() + REUSE_S
        return {**self._keys, "expires_at": datetime.now(UTC) + timedelta(seconds=REUSE_S)}

    def _follow_files(self) -> None:
        files = self._read_files()
        if files != self._files:
            with suppress(BotoCoreError, ValueError):  # a file is half written, so the last keys stay in use
                self._provider = Boto3CredentialProvider()
                self._files = files

    def _read_files(self) -> list[bytes]:
        contents = []
        for path in self._paths:
            with suppress(OSError):
                contents.append(path.read_bytes())
        return contents
