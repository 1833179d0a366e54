"""Sends notifications through Apprise, in the background, so that a failing channel never delays a rollback."""

import logging
import re
import ssl
import sys
import threading
import time
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import unquote

from contracts.errors import SettingsError
from contracts.text.one_line import safe_text, shorten
from responder.notifications.failures import UNKNOWN_FAILURE, FailureRecorder, last_failure
from responder.notifications.fitting import body_limit, fit_body
from responder.notifications.pagers import pager_of
from runtime.tls import allow_private_authorities
from sinks.extras import install_hint

log = logging.getLogger(__name__)

GENERAL: Final = ""
"""The audience of the channels without an owner."""

_OWNER_PREFIX: Final = re.compile(r"((?:(?!://).)+)=")  # an equals sign before the URL's scheme
_NAMED_URL: Final = re.compile(r",[^,&?=]+=(?=\w+://)")
_BUTTONS: Final = re.compile(r"[?&]actions=[^&]*")  # of ntfy, such as view,Open,https://example.com
_BEFORE_BUTTON_LINK: Final = re.compile(r",\s*(?=https?://|url=)")
_PAUSES_S: Final = (0, 5, 30, 120, 600)
_MAX_LINE_LENGTH: Final = 1200
_MAX_TITLE_LENGTH: Final = 250  # for a service that has no titles, so that the title is part of the body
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
    """Whether it is urgent: a person must act now, even at night."""
    subject: str | None = None
    """What it is about, such as an incident or an outage; see `Outbox`. Pagers get no notification without one."""
    effect: Literal["open", "resolve", "resolve_silently"] = "open"
    """What it does to its subject; the outbox sets this."""
    need: str = ""
    """What a person is needed for. Each need has its own alert, since an update of an open alert wakes nobody.

    By default, the outbox makes each urgent notification a new need, and lets any other update the last alert.
    """
    flag_key: str | None = None
    """The flag whose owner it concerns; None for a problem of the pipeline."""
    audience: str = GENERAL
    """The owner whose channels get it; the outbox sets this."""
    actions: Sequence[str] = ()
    """The lines that say what to do, by default the last. A service's size limit shortens the other lines first."""

    @property
    def alert(self) -> str:
        """The name of its alert in a pager."""
        return ".".join(filter(None, (self.subject, self.need)))


class Notifier:
    """Delivers to each channel independently, with retries. An exit waits for a running attempt, but for no retry."""

    def __init__(self, urls: Sequence[str], deployment: str = "") -> None:
        """Each URL may begin with `OWNER=`. `deployment` is part of each alert's key. Raises SettingsError."""
        self._channels = [_Channel(url, number, deployment) for number, url in enumerate(urls, 1)]
        audiences = {channel.audience for channel in self._channels}
        if audiences and GENERAL not in audiences:
            raise SettingsError("no channel would get the problems of the pipeline; add a --notify URL without OWNER=")

        self.owners = audiences - {GENERAL}
        """The owners who have channels."""
        self.owner_of: Callable[[str], str | None] = lambda _flag_key: None
        """Returns the present owner of a flag. The responder sets it."""
        self._last_deliveries: dict[tuple[int, str], threading.Thread] = {}  # by channel and subject
        self.failed_at = dict.fromkeys(range(1, len(urls) + 1), 0.0)
        """By channel: when its last attempt failed, in seconds since the epoch; 0 if the last attempt succeeded."""

    def audience_of(self, flag_key: str | None) -> str:
        """Return who hears of a flag: its owner if that owner has channels, or else `GENERAL`."""
        owner = self.owner_of(flag_key) if flag_key else None
        return owner if owner in self.owners else GENERAL

    def send(self, notification: Notification, on_finished: Callable[[], None] = lambda: None) -> None:
        """Deliver to the audience's channels in the background. `on_finished` runs once each has succeeded or given up.

        A subject's notifications keep their order. Otherwise a retry could open an alert after its resolution.
        """
        deliveries = []
        for channel in self._channels_of(notification.audience):
            if not channel.accepts(notification):
                continue
            queue = channel.number, notification.subject or notification.title
            previous = self._last_deliveries.get(queue)
            delivery = threading.Thread(target=self._deliver, args=(channel, notification, previous), daemon=False)
            delivery.start()
            self._last_deliveries[queue] = delivery
            deliveries.append(delivery)

        def await_deliveries() -> None:
            for delivery in deliveries:
                delivery.join()
            on_finished()

        if deliveries:
            threading.Thread(target=await_deliveries, daemon=True).start()
        else:
            on_finished()

    def _channels_of(self, audience: str) -> list[_Channel]:
        """Return an audience's channels. A renamed owner has none, so their old alerts are resolved in all pagers."""
        if own := [channel for channel in self._channels if channel.audience == audience]:
            return own
        return [channel for channel in self._channels if channel.audience == GENERAL or channel.is_pager]

    def _deliver(self, channel: _Channel, notification: Notification, previous: threading.Thread | None) -> None:
        """Send a notification to one channel, with up to five attempts, and record the result in `failed_at`."""
        if previous:
            previous.join()
        for attempt, pause in enumerate(_PAUSES_S, 1):
            if pause and _exits_within(pause):
                return
            last_failure.set(UNKNOWN_FAILURE)
            if channel.send(notification):
                self.failed_at[channel.number] = 0
                return
            self.failed_at[channel.number] = time.time()
            log.error(
                "notification URL %d failed, attempt %d of %d: %s",
                channel.number,
                attempt,
                len(_PAUSES_S),
                last_failure.get(),
            )


class _Channel:
    """An Apprise URL. Errors name its `number`, since the URL is secret."""

    def __init__(self, url: str, number: int, deployment: str) -> None:
        try:
            from apprise import Apprise, AppriseAsset  # noqa: PLC0415 - an extra
        except ModuleNotFoundError:
            raise SettingsError(f"support for notifications is not installed; {install_hint('notify')}") from None

        _adapt_apprise()
        self.audience = GENERAL
        if prefix := _OWNER_PREFIX.match(url):
            self.audience = unquote(prefix[1]).strip()
            url = url[prefix.end() :]

        # Apprise would take a link after a comma for a further channel.
        url = _BUTTONS.sub(lambda buttons: _BEFORE_BUTTON_LINK.sub("%2C", buttons[0]), url)
        for name in _NAMED_URL.finditer(url):
            before, after = url[: name.start()], url[name.end() :]
            is_link_in_parameter = "?" in before and after.startswith("http") and not Apprise.instantiate(after)
            if not is_link_in_parameter:
                raise SettingsError(
                    f"--notify number {number} has a comma before OWNER=URL; separate channels by spaces"
                )

        # Send in the calling thread: Apprise's thread pool refuses work once the program has begun to exit.
        self._apprise = Apprise(asset=AppriseAsset(async_mode=False, service_timeout=0))
        if not self._apprise.add(url):
            raise SettingsError(f"notification URL {number} is invalid; write an Apprise URL such as slack://A/B/C")
        self.number = number
        self._pager = pager_of(self._apprise[0], deployment)
        self._pager_lock = threading.Lock()

    @property
    def is_pager(self) -> bool:
        return self._pager is not None

    def accepts(self, notification: Notification) -> bool:
        """Return whether to send a notification here. Nothing would ever close an alert without a subject."""
        return notification.subject is not None if self._pager else notification.effect != "resolve_silently"

    def send(self, notification: Notification) -> bool:
        """Make one attempt, and return whether it has succeeded."""
        if self._pager is None:
            return self._send_text(notification)

        with self._pager_lock:
            if notification.effect in {"resolve", "resolve_silently"}:
                return self._pager.close(notification.alert)
            self._pager.select(notification.alert, is_urgent=notification.needs_action)
            return self._send_text(notification)

    def _send_text(self, notification: Notification) -> bool:
        plugins = [*self._apprise]  # a URL with commas is several
        title_limit = min(plugin.title_maxlen or _MAX_TITLE_LENGTH for plugin in plugins)
        title = shorten(neutralize(notification.title), title_limit)
        limits = [body_limit(plugin, title) for plugin in plugins if self._pager or plugin.overflow_mode != "split"]

        lines = [*map(neutralize, notification.lines)]
        actions = [*map(neutralize, notification.actions)] or lines[-1:]
        body = fit_body(lines, actions, notification.link, min(limits, default=sys.maxsize))
        kind = "failure" if notification.needs_action else "warning"
        # For a service that only has Markdown, Apprise would escape a text, and so break the link.
        body_format: str | None = "markdown" if all(each.notify_format == "markdown" for each in plugins) else "text"
        if all(type(plugin).__name__ == "NotifyGoogleChat" for plugin in plugins):  # there it also escapes Markdown's &
            body_format, title = None, f"*{title}*"
        return bool(self._apprise.notify(title=title, body=body, notify_type=kind, body_format=body_format))


@cache
def _adapt_apprise() -> None:
    """Let Apprise trust what the system trusts, and replace its log messages, which may quote a secret URL.

    Apprise accepts no TLS context of ours, so this adapts the default contexts of the process. Webhooks get theirs from
    urllib3, and other protocols from `ssl`. Most load only certifi's list of public authorities. `truststore` is no
    substitute: it keeps the strict checks, and would add the system's authorities to EVIDENCE_KAFKA_SSL_CA too.
    """
    import certifi  # noqa: PLC0415 - an extra
    from urllib3 import connection, util  # noqa: PLC0415

    create_default_context = ssl.create_default_context

    def create_for_webhooks(*arguments: Any, **options: Any) -> ssl.SSLContext:  # noqa: ANN401 - passed on
        context = util.create_urllib3_context(*arguments, **options)
        allow_private_authorities(context)
        context.load_default_certs()
        return context

    def create_for_others(*arguments: Any, **options: Any) -> ssl.SSLContext:  # noqa: ANN401 - passed on
        context = create_default_context(*arguments, **options)
        allow_private_authorities(context)
        if options.get("cafile") == certifi.where():
            context.load_default_certs()
        return context

    connection.create_urllib3_context = create_for_webhooks  # type: ignore[attr-defined]
    ssl.create_default_context = create_for_others

    apprise_log = logging.getLogger("apprise")
    apprise_log.setLevel(logging.WARNING)
    apprise_log.propagate = False
    apprise_log.addHandler(FailureRecorder())


def _exits_within(seconds: float) -> bool:
    """Wait for a time, and return True as soon as the program begins to exit."""
    threading.main_thread().join(seconds)
    return not threading.main_thread().is_alive()


def neutralize(text: str) -> str:
    """Replace characters that chat services interpret by their full-width forms. No escape works in all services."""
    return _SPECIAL.sub(lambda match: chr(ord(match[0]) + _TO_FULL_WIDTH), shorten(safe_text(text), _MAX_LINE_LENGTH))
