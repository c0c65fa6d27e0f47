"""Requests to the HTTP feed. It uses HTTP Feeds, whose one cursor covers all partitions."""

import json
import logging
import re
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.parse import quote, urlsplit
from urllib.request import Request, urlopen

from ._decode import from_feed, read_cloud_event, split_json
from ._errors import Error
from ._events import Message

# A cursor, and the event that comes with it.
Step = tuple[str, Message | None]
log = logging.getLogger("postrider")
_FILTER = re.compile("(?!pagesizehint=|timeout=).")


class Feed:
    def __init__(self, url: str, token: str | None, restart_when_gone: bool) -> None:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError("the feed's URL must be like https://orders.example/feed")
        if token and not (token := token.strip()).isprintable():
            raise ValueError("the feed's token has a control character; remove it")
        query = f"{parts.query}&timeout=15000&lastEventId=".lstrip("&")
        base = parts._replace(path=parts.path.rstrip("/"), query="", fragment="").geturl()
        self._url, self._ack_url = f"{base}/cloudevents?{query}", f"{base}/ack?cursor="
        self.filter = "?" + "&".join(sorted(filter(_FILTER.match, parts.query.split("&"))))
        self._must_acknowledge = False
        self._acknowledged = ""
        self._token = token
        self._restart_when_gone = restart_when_gone
        # The seconds to wait before the next request.
        self.pause = 0.0

    def fetch(self, cursor: str) -> list[Step]:
        """Returns no step after a failure that a retry can cure. `cursor` is committed."""
        self._acknowledge(cursor)
        try:
            steps = self._request(cursor)
        except (OSError, HTTPException, LookupError, ValueError) as error:
            asked = error.headers.get("retry-after", "") if isinstance(error, HTTPError) else ""
            least = min(int(asked), 3600) if asked.isdecimal() else 0.25
            self.pause = max(least, min(2 * self.pause, 30))
            log.warning("cannot read the feed; retrying in %s s: %s", self.pause, error)
            return []
        # A proxy may answer at once instead of waiting for an event.
        self.pause = 0 if steps else 0.1
        return steps

    def _build_request(self, method: str, url: str, cursor: str) -> Request:
        request = Request(url + quote(cursor, safe=""), method=method)
        if self._token:
            request.add_unredirected_header("Authorization", f"Bearer {self._token}")
        return request

    def _acknowledge(self, cursor: str) -> None:
        if self._must_acknowledge and cursor not in ("", self._acknowledged):
            try:
                urlopen(self._build_request("POST", self._ack_url, cursor), timeout=60).close()
                self._acknowledged = cursor
            except (OSError, HTTPException) as error:  # It only delays retention.
                log.warning("cannot acknowledge the feed's cursor: %s", error)

    def _request(self, cursor: str) -> list[Step]:
        try:
            with urlopen(self._build_request("GET", self._url, cursor), timeout=60) as response:
                self._must_acknowledge = "postrider-keep-cursor" in response.headers
                body, last = response.read(), response.headers["postrider-cursor"]
        except HTTPError as error:
            with error:
                return [(self._read_problem(error), None)]
        events = split_json(body)
        steps: list[Step] = [(read_cloud_event(one)[0]["id"], from_feed(one)) for one in events]
        if last and last != (steps[-1][0] if steps else cursor):
            steps.append((last, None))
        return steps

    def _read_problem(self, error: HTTPError) -> str:
        """Returns the cursor to continue with."""
        text = error.read(65536).decode(errors="replace")
        if error.code == 503 and '"no_match_yet"' in text:
            return str(json.loads(text)["cursor"])
        if error.code in (408, 425, 429) or error.code >= 500:
            raise error
        if error.code == 410 and self._restart_when_gone:
            log.warning("the feed has lost the saved cursor; reading it from its oldest event")
            return ""
        code = "reader.gone" if error.code == 410 else "reader.refused"
        raise Error(code, f"the feed answered {error.code}: {text[:500].strip()}")
