"""The clients in real servers: a selection of `benchmarks.speed.client_hosts check`, and corners of gevent."""

import subprocess
import sys
import textwrap

import pytest

from benchmarks.speed.client_hosts import trials
from benchmarks.speed.client_hosts.hosts import hosted
from tests.support.client.topics import Topics

pytestmark = pytest.mark.slow


@pytest.fixture
def topics(bootstrap, settings_for):
    return Topics(settings_for(bootstrap))


@pytest.mark.nightly
@pytest.mark.parametrize("host", ["gunicorn-gevent-preload", "uvicorn"])
def test_a_host_sends_its_last_events_at_shutdown(host, topics):
    trials.delivers_everything(host, topics)


@pytest.mark.nightly
@pytest.mark.parametrize(("host", "state"), [("gunicorn-gevent", "down"), ("uvicorn", "hanging"), ("celery", "down")])
def test_a_host_answers_without_brokers_and_reports_its_losses(host, state):
    trials.reports_every_loss(host, state)


@pytest.mark.nightly
def test_node_answers_without_brokers_and_reports_its_losses(node):
    trials.reports_every_loss("node", "down")


@pytest.mark.nightly
def test_a_serverless_function_sends_its_events_before_it_is_frozen(node, topics):
    trials.delivers_everything("serverless", topics)


@pytest.mark.nightly
def test_fastapi_publishes_a_stream_when_its_reader_leaves(topics):
    trials.ends_a_stream_that_its_reader_left("uvicorn", topics)


@pytest.mark.nightly
def test_a_generator_that_fastapi_has_dropped_is_published_at_shutdown(topics):
    with hosted("uvicorn", topics.bootstrap, topics.names, exit_timeout=25) as host:
        with host.open("unclosed") as response:
            assert response.read(4) == b"word"
        host.stop()
    assert len(topics.read(2)) == 2


def run_under_gevent(program):
    start = """
        from gevent import monkey
        monkey.patch_all()
        import os, sys, time
        from evidence_client import KafkaPublisher, Message
        message = Message("outcome", b"unit", b"{}")
    """
    text = textwrap.dedent(start) + textwrap.dedent(program)
    return subprocess.run([sys.executable, "-c", text], stdout=subprocess.PIPE, timeout=60, check=True).stdout


@pytest.mark.nightly
def test_a_forked_child_under_gevent_sends_only_its_own_events(topics):
    run_under_gevent(f"""
        publisher = KafkaPublisher({{"bootstrap.servers": "{topics.bootstrap}"}}, topics={topics.names})
        publisher.publish(message)
        publisher.flush(30)
        publisher.publish(message)
        child = os.fork()
        publisher.publish(message)
        assert publisher.close(30) == 0
        assert publisher.counts().acknowledged == (3 if child else 1)
        assert not child or os.waitpid(child, 0)[1] == 0
    """)
    assert len(topics.read(4)) == 4


def test_greenlets_run_while_the_producer_waits_for_a_token():
    with trials.unavailable_broker("down") as broker:
        queued = run_under_gevent(f"""
            asked = []
            def token(_):
                asked.append(True)
                monkey.get_original("time", "sleep")(600)
            login = {{"security.protocol": "SASL_PLAINTEXT", "sasl.mechanisms": "OAUTHBEARER", "oauth_cb": token}}
            publisher = KafkaPublisher({{"bootstrap.servers": "{broker}", **login}})
            publisher.publish(message)
            while not asked:
                time.sleep(0.01)
            print(publisher.counts().queued, flush=True)
            os._exit(0)
        """)
    assert queued == b"1\n"
