"""The client of the payment provider at BANK_URL. It never retries, because a second request would pay again."""

import json
import os
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from agentbook import OutcomeUnknown

TIMEOUT_SECONDS = 30


def refunds_url() -> str:
    return os.environ.get("BANK_URL", "http://127.0.0.1:8765") + "/refunds"


def create_refund(order: int, cents: int, reference: str) -> int:
    """Pay a refund, and return the number of its receipt."""
    body = json.dumps({"order_id": order, "cents": cents, "reference": reference})
    request = Request(refunds_url(), body.encode(), {"Content-Type": "application/json"})
    try:
        with urlopen(request, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)["receipt"]
    except HTTPError as error:
        # agentbook recognizes timeouts and lost connections. A server error can also come after the payment.
        if error.code >= 500:
            raise OutcomeUnknown(f"The bank responded with status {error.code}.") from error
        raise


def find_receipt(reference: str) -> int | None:
    """Return the receipt of the refund with this reference, if the bank has one."""
    query = urlencode({"reference": reference})
    with urlopen(f"{refunds_url()}?{query}", timeout=TIMEOUT_SECONDS) as response:
        refunds = json.load(response)
    if not refunds:
        return None
    return refunds[0]["receipt"]
