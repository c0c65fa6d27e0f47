// Reads the feed as server-sent events. Run `npm install eventsource` first.

const fs = require("node:fs");
const { EventSource } = require("eventsource");

const cursor = fs.existsSync("cursor") ? fs.readFileSync("cursor", "utf8") : "_first";
const authorization = `Bearer ${process.env.FEED_TOKEN}`;
const source = new EventSource(`${process.env.FEED_URL}/sse?cursor=${cursor}`, { fetch: fetchFeed });

// It throws at status 429 or 5xx, so that EventSource reconnects instead of giving up.
async function fetchFeed(url, init) {
  const response = await fetch(url, { ...init, headers: { ...init.headers, authorization } });
  if (response.status < 500 && response.status !== 429) return response;
  await response.body?.cancel();
  throw new Error(`status ${response.status}`);
}

function saveCursor(message) {
  fs.writeFileSync("cursor.new", message.lastEventId);
  fs.renameSync("cursor.new", "cursor");
}

source.onmessage = (message) => {
  const event = JSON.parse(message.data);
  console.log(event.subject, event.type);
  saveCursor(message);
};
source.addEventListener("cursor", saveCursor);
source.onerror = (error) => {
  if (source.readyState === EventSource.CLOSED) throw new Error(error.message);
};

// EventSource's timer does not keep Node.js running, so the program would end before it reconnects.
setInterval(() => {}, 60_000);
