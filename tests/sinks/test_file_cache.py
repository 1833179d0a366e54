"""The local copies of a bucket's files."""

from sinks.storage.file_cache import FileCache
from tests.threads import race


def test_threads_add_and_read_the_same_files():
    cache = FileCache()

    def use(thread):
        for number in range(150):
            for name in (f"own-{thread}-{number}", f"shared-{number}"):
                with cache.adding(name) as file:
                    file.write(name.encode())
                assert cache.path(name).read_text() == name

    race(use)
