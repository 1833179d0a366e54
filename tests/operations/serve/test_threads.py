"""No kind of page waits for another kind's work."""

import asyncio
import threading

import pytest

from operations.serve.site import SiteContent
from runtime.settings import Settings
from tests.support.readout.releases import Play


@pytest.mark.slow
def test_the_dead_letters_do_not_wait_for_a_chart(tmp_path):
    play = Play(tmp_path)
    play.call(0, "ada", "control")
    play.work()
    has_begun, may_end = threading.Event(), threading.Event()

    def draw():
        has_begun.set()
        return may_end.wait(60)

    async def view():
        site = SiteContent(Settings(lake=str(tmp_path)))
        chart = asyncio.ensure_future(site.detail_with_units("chart", draw))
        await asyncio.to_thread(has_begun.wait, 60)
        try:
            letters, _ = await asyncio.wait_for(site.dead_letters(), 30)
            assert (letters.groups, chart.done()) == ([], False)
        finally:
            may_end.set()
            await chart

    asyncio.run(view())
