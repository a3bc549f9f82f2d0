// Progressive enhancement: live updates, local times, continued searches and "select all".
// Every page works without this file. It never builds HTML from data; the server renders everything.
"use strict";

const UPDATE_MS = 2000;
const LOADING_MS = 400;
const SEARCH_MS_MAX = 30000; // then the user decides whether to continue
const SEARCH_MATCHES = 25;
const byId = (id) => document.getElementById(id);

function localizeTimes(root) {
  const pad = (number, width = 2) => String(number).padStart(width, "0");
  for (const element of root.querySelectorAll("time[data-local]")) {
    const t = new Date(element.dateTime);
    if (Number.isNaN(t.getTime())) continue;
    element.title = element.dateTime;
    element.textContent = `${t.getFullYear()}-${pad(t.getMonth() + 1)}-${pad(t.getDate())} ` +
      `${pad(t.getHours())}:${pad(t.getMinutes())}:${pad(t.getSeconds())}.${pad(t.getMilliseconds(), 3)}`;
  }
}

async function load(address, signal) {
  const response = await fetch(address, { signal });
  if (response.redirected) location.assign(response.url); // the session has ended
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  localizeTimes(page);
  return page;
}

// Make `node` equal to `wanted` in place, so that focus and scroll positions survive.
function patch(node, wanted) {
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.nodeValue !== wanted.nodeValue) node.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of node.getAttributeNames()) if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  let at = node.firstChild;
  for (const child of [...wanted.childNodes]) {
    const kept = child.id ? byId(child.id) : null;
    while (at && kept?.parentNode === node && at !== kept) {
      const next = at.nextSibling;
      at.remove();
      at = next;
    }
    if (at && at.nodeName === child.nodeName && at.id === child.id) {
      patch(at, child);
      at = at.nextSibling;
    } else {
      if (child.nodeName === "TR") child.classList.add("fresh");
      node.insertBefore(child, at);
    }
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

async function updateLive(region) {
  const pause = byId("pause");
  const paused = () => pause.getAttribute("aria-pressed") === "true";
  pause.hidden = false;
  pause.addEventListener("click", () => {
    pause.setAttribute("aria-pressed", String(!paused()));
    pause.textContent = paused() ? "Resume updates" : "Pause updates";
  });
  for (;;) {
    for (const notice of region.querySelectorAll("[data-keep]")) byId("alerts").before(notice);
    const delay = region.querySelector("[data-loading]") ? LOADING_MS : Number(region.dataset.live) || UPDATE_MS;
    await new Promise((resolve) => setTimeout(resolve, delay));
    if (paused() || document.hidden || !getSelection().isCollapsed) continue;
    try {
      const page = await load(location.href);
      for (const id of [region.id, "alerts"]) patch(byId(id), page.getElementById(id));
      byId("offline").hidden = true;
    } catch {
      byId("offline").hidden = false;
    }
  }
}

// Each request searches for a bounded time. Request further steps until a page is full.
async function continueSearch() {
  const aborter = new AbortController();
  const until = performance.now() + SEARCH_MS_MAX;
  const full = byId("matches").rows.length + SEARCH_MATCHES;
  const cancel = () => aborter.abort();
  const show = (running) => {
    if (!byId("continue")) return;
    byId("continue").hidden = running;
    byId("cancel-search").hidden = !running;
    byId("cancel-search").onclick = cancel;
  };
  try {
    while (byId("continue") && byId("matches").rows.length < full && performance.now() < until) {
      show(true);
      const page = await load(byId("continue").href, aborter.signal);
      byId("matches").append(...page.getElementById("matches").rows);
      const state = page.getElementById("search-state");
      state.querySelector("#cancel-search")?.removeAttribute("hidden");
      patch(byId("search-state"), state);
    }
  } catch {
    byId("offline").hidden = aborter.signal.aborted;
  }
  show(false);
}

document.addEventListener("click", (event) => {
  if (event.target.id === "continue") {
    event.preventDefault();
    continueSearch();
  } else if (event.target.id === "select-all") {
    for (const box of event.target.form.querySelectorAll("[name=letter]")) box.checked = event.target.checked;
  }
});

localizeTimes(document);
if (document.querySelector("[data-unfinished]")) continueSearch();
const live = document.querySelector("[data-live]");
if (live) updateLive(live);
