"""Runs sites as threads."""

import concurrent.futures


def in_threads(function, count):
    with concurrent.futures.ThreadPoolExecutor(count) as pool:
        return list(pool.map(function, range(count)))
