// Refreshes the live part of a page, shows local times, copies texts, and labels table cells.
// Every page works without this file.
"use strict";

const hold = document.getElementById("hold");
const offline = document.getElementById("offline");
const findLive = () => document.querySelector("#live[data-url]");
// Ages are measured by the relay's clock. A page from the browser's history has an old
// timestamp, so the browser's clock is used for it.
const isFromHistory = performance.getEntriesByType("navigation")[0]?.type === "back_forward";
const skew = isFromHistory ? 0 : document.body.dataset.now - Date.now();
const relative = new Intl.RelativeTimeFormat("en", { style: "narrow" });
const UNITS = [["day", 86400], ["hour", 3600], ["minute", 60], ["second", 1]];
let isHeld = false;
let updatedAt = new Date();

// Writes local time as `2026-11-27 14:00:05`, which the forms accept.
function formatLocal(date) {
  const shifted = new Date(date - date.getTimezoneOffset() * 60000);
  return shifted.toISOString().slice(0, 19).replace("T", " ");
}

function showTimes() {
  const today = formatLocal(new Date()).slice(0, 11);
  for (const time of document.querySelectorAll("time")) {
    const date = new Date(time.dateTime);
    if (isNaN(date)) continue;
    const seconds = (date - Date.now() - skew) / 1000;
    const [unit, size] = UNITS.find(([, size]) => Math.abs(seconds) >= size) ?? [];
    const local = document.createElement("span");
    local.textContent = formatLocal(date).replace(today, "");
    const age = unit ? relative.format(Math.round(seconds / size), unit) : "now";
    time.replaceChildren(age, " ", local);
    time.title = time.dateTime.replace("T", " ").replace("Z", " UTC");
  }
}

// The page shows local times, so a typed time without a zone is local too.
function addZone(input) {
  const text = input.value.trim().replaceAll("/", "-");
  const parts = text.match(/^(\d{4}-\d\d-\d\d)(?:[ T]+(\d\d?)(:[:.\d]+)?)?$/i);
  if (!parts) return;
  const [, day, hour = "0", rest = ":00"] = parts;
  const clock = hour.padStart(2, "0") + rest;
  const minutes = new Date(`${day}T${clock}`).getTimezoneOffset();
  if (!minutes) return;
  const offset = new Date(Math.abs(minutes) * 60000).toISOString().slice(11, 16);
  input.value = `${day} ${clock}${minutes < 0 ? "+" : "-"}${offset}`;
}

async function copy(button) {
  const written = navigator.clipboard.writeText(JSON.parse(button.dataset.copy));
  button.textContent = await written.then(() => "Copied", () => "The browser refused to copy");
  setTimeout(() => (button.textContent = "Copy"), 2000);
}

function enhance() {
  labelCells();
  showTimes();
  for (const tick of document.querySelectorAll("[data-ms]")) {
    tick.textContent = formatLocal(new Date(Number(tick.dataset.ms))).slice(11, 16);
  }
  for (const button of document.querySelectorAll("[data-copy]")) {
    button.hidden = !navigator.clipboard;
    button.onclick = () => copy(button);
  }
  for (const text of document.querySelectorAll("tbody bdi")) {
    if (text.scrollHeight > text.clientHeight) text.title = text.textContent;
  }
}

function labelCells() {
  for (const table of document.querySelectorAll("table")) {
    const headings = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
    for (const cell of table.querySelectorAll("td")) cell.dataset.label = headings[cell.cellIndex];
    table.classList.add("stack");
  }
}

async function refresh(old) {
  const answer = await fetch(old.dataset.url, { signal: AbortSignal.timeout(35000) });
  if (answer.status === 401) throw new Error("Your session has ended; reload the page.");
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const fresh = page.getElementById("live");
  if (!fresh) throw new Error(`The relay answers with status ${answer.status}.`);
  const [shown, latest] = [document, page].map((one) => one.querySelectorAll("nav a, #step"));
  latest.forEach((part, at) => {
    if (shown[at]?.textContent !== part.textContent) shown[at]?.replaceChildren(...part.childNodes);
  });
  // Keep the old content while somebody is reading or copying a text in it.
  if (old.querySelector("details[open], .body:hover")) return;
  if (!getSelection().isCollapsed && old.contains(getSelection().anchorNode)) return;
  const stops = (part) => [...part.querySelectorAll("a, button, summary, [tabindex]")];
  const focused = stops(old).indexOf(document.activeElement);
  old.replaceWith(fresh);
  enhance();
  stops(fresh)[focused]?.focus({ preventScroll: true });
  updatedAt = new Date();
}

async function follow() {
  for (let live; (live = findLive()); ) {
    hold.hidden = false;
    await new Promise((wake) => setTimeout(wake, live.dataset.seconds * 1000));
    if (document.hidden || isHeld) continue;
    try {
      await refresh(live);
      offline.hidden = true;
    } catch (error) {
      const why = error.name === "Error" ? error.message : "The relay does not answer.";
      const text = `${why} Last updated at ${formatLocal(updatedAt).slice(11)}.`;
      if (offline.textContent !== text) offline.textContent = text;
      offline.hidden = false;
    }
  }
  hold.hidden = true;
}

hold.addEventListener("click", () => {
  isHeld = !isHeld;
  hold.textContent = isHeld ? "Start updates" : "Stop updates";
});
for (const input of document.querySelectorAll("[data-time]")) {
  input.form.addEventListener("submit", () => addZone(input));
  const hint = input.nextElementSibling;
  if (hint) hint.textContent = hint.textContent.replace("time in UTC", "local time");
}
// On a phone, the content comes first: the menu and the filters are folded.
if (matchMedia("(max-width: 52rem)").matches) {
  for (const fold of document.querySelectorAll(".fold")) fold.open = false;
}
const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
document.getElementById("zone")?.replaceChildren(`Times in ${zone}`);
setInterval(() => !isHeld && getSelection().isCollapsed && showTimes(), 5000);
enhance();
follow();
