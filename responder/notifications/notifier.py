"""Sends notifications through Apprise, in the background, so that a failing channel never delays a rollback."""

import logging
import re
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from contracts.errors import SettingsError
from contracts.text import safe_text, shorten
from sinks.extras import install_hint

log = logging.getLogger(__name__)

_PAUSES_S: Final = (0, 5, 30, 120, 600)
_MAX_LINE_LENGTH: Final = 1200
_SPECIAL: Final = re.compile(
    r"[@#<>&*`~|\\\[\]{}]"  # mentions, HTML and Markdown
    r"|(?<![^\W_])_|_(?![^\W_])"  # emphasis, but not an underscore inside a word
    r"|:(?=//)|(?<=www)\."  # links
)
_TO_FULL_WIDTH: Final = 0xFEE0


class Notification(NamedTuple):
    """What happened and what was done. The title and the lines may contain untrusted text."""

    title: str
    lines: Sequence[str]
    link: str
    needs_action: bool


class Notifier:
    """Delivers to each channel independently, with retries. An exit waits for a running attempt, but for no retry."""

    def __init__(self, urls: Sequence[str]) -> None:
        """Raise SettingsError for a URL that Apprise does not understand."""
        self._channels = [_open_channel(url, number) for number, url in enumerate(urls, 1)]
        self.failed_at = dict.fromkeys(range(1, len(urls) + 1), 0.0)
        """By channel: when its last attempt failed, in seconds since the epoch; 0 if the last attempt succeeded."""

    def send(self, notification: Notification, on_finished: Callable[[], None] = lambda: None) -> None:
        """Deliver to all channels in the background. `on_finished` is called once each has succeeded or given up."""
        deliveries = [
            threading.Thread(target=self._deliver, args=(channel, number, notification), daemon=False)
            for number, channel in enumerate(self._channels, 1)
        ]
        for delivery in deliveries:
            delivery.start()

        def await_deliveries() -> None:
            for delivery in deliveries:
                delivery.join()
            on_finished()

        if deliveries:
            threading.Thread(target=await_deliveries, daemon=True).start()
        else:
            on_finished()

    def _deliver(self, notify: Callable[..., object], channel_number: int, notification: Notification) -> None:
        """Send a notification to one channel, with up to five attempts, and record the result in `failed_at`."""
        body = "\n".join([*map(neutralize, notification.lines), notification.link])
        kind = "failure" if notification.needs_action else "warning"
        for attempt, pause in enumerate(_PAUSES_S, 1):
            if pause and _exits_within(pause):
                return
            if notify(title=neutralize(notification.title), body=body, notify_type=kind, body_format="text"):
                self.failed_at[channel_number] = 0
                return
            self.failed_at[channel_number] = time.time()
            log.error(
                "notification URL %d failed, attempt %d of %d; check the channel",
                channel_number,
                attempt,
                len(_PAUSES_S),
            )


def _exits_within(seconds: float) -> bool:
    """Wait for a time, and return True as soon as the program begins to exit."""
    threading.main_thread().join(seconds)
    return not threading.main_thread().is_alive()


def neutralize(text: str) -> str:
    """Replace characters that chat services interpret by their full-width forms. No escape works in all services."""
    return _SPECIAL.sub(lambda match: chr(ord(match[0]) + _TO_FULL_WIDTH), shorten(safe_text(text), _MAX_LINE_LENGTH))


def _open_channel(url: str, number: int) -> Callable[..., object]:
    """Return the function that sends to an Apprise URL. Errors name its `number`, since the URL is secret."""
    try:
        from apprise import Apprise  # noqa: PLC0415 - an extra
    except ModuleNotFoundError:
        raise SettingsError(f"support for notifications is not installed; {install_hint('notify')}") from None

    logging.getLogger("apprise").setLevel(logging.CRITICAL)  # its messages may quote a secret URL
    channel = Apprise()
    if not channel.add(url):
        raise SettingsError(f"notification URL {number} is invalid; write an Apprise URL such as slack://A/B/C")
    notify: Callable[..., object] = channel.notify
    return notify
