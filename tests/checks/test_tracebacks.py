"""The report about a traceback in the logs of a cluster."""

import pytest

from tests.support.tracebacks import check_no_traceback


def test_report_begins_with_the_process_and_its_traceback() -> None:
    routine = "INFO connected\n" * 500
    traceback = "--- Logging error ---\nTraceback (most recent call last):\nKeyError: 'b0'\n"
    check_no_traceback(f"--- b0\n{routine}")
    with pytest.raises(AssertionError, match=r"^n1 has logged a traceback") as failure:
        check_no_traceback(f"--- b0\n{routine}--- n1\n{routine}{traceback}--- n2\n{routine}")
    assert traceback in str(failure.value)[:300]
