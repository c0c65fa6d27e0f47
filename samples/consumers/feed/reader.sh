#!/usr/bin/env bash
# Reads the feed with the protocol HTTP Feeds. It needs curl and jq.
set -euo pipefail
touch cursor
# The curl of a killed reader may still write, so each run has its own folder.
tmp=$(mktemp -d)
trap 'rm -r "$tmp"' EXIT
while true; do
  status=$(curl --silent --show-error --compressed --output "$tmp/body" --dump-header "$tmp/headers" \
    --write-out '%{http_code}' --header "Authorization: Bearer $FEED_TOKEN" \
    "$FEED_URL/cloudevents?timeout=15000&lastEventId=$(cat cursor)")
  if [ "$status" = 200 ]; then
    jq --raw-output '.[] | "\(.subject) \(.type)"' "$tmp/body"
    next=$(tr -d '\r' < "$tmp/headers" | awk 'tolower($1) == "postrider-cursor:" { print $2 }')
    next=${next:-$(jq --raw-output '.[-1].id // empty' "$tmp/body")}
  else
    next=$(jq --raw-output '.cursor // empty' "$tmp/body") || true
    if [ -z "$next" ]; then echo "status $status" >&2; exit 1; fi
  fi
  if [ -n "$next" ]; then printf %s "$next" > cursor.new; mv cursor.new cursor; fi
done
