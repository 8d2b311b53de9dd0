// Polls the tracker, and shows its document or the loss of the connection.

import { showActivity } from "./activity.js";
import { byId, html, render } from "./dom.js";
import { clock, duration } from "./format.js";
import { parseNode, showNodes } from "./nodes.js";
import { showSite } from "./site.js";
import { showTraffic } from "./traffic.js";

const POLL_MS = 1000;
const RETRY_MS = 3000;
const TIMEOUT_MS = 8000;
const OUTAGES = {
  lost: {
    badge: "Disconnected",
    title: "The tracker does not answer.",
    text: "If it is down, a daemon can take its place for jobs, but serves no dashboard.",
  },
  busy: {
    badge: "Delayed",
    title: "The tracker has too many viewers.",
    text: "It limits this page to protect its own work.",
  },
};

const main = document.querySelector("main");
let shown = null; // the document on the page

function show(data) {
  // The page belongs to one version of the tracker.
  if (shown && shown.version !== data.version) return location.reload();
  shown = { ...data, nodes: data.nodes.map(parseNode) };
  main.hidden = false;
  render(byId("cluster"), `Cluster ${data.cluster}`);
  render(byId("about"),
    `Tracker ${data.version}, running for ${duration(data.at_s - data.started_at_s)}.`);
  showActivity(shown);
  showTraffic(shown);
  showSite(shown);
  showNodes(shown);
}

function showConnection(outage) {
  byId("connection").className = `badge ${outage ? "bad" : "good"}`;
  render(byId("connection"), outage?.badge ?? "Live");
  byId("outage").hidden = !outage;
  main.classList.toggle("stale", Boolean(outage));
  const warnings = shown?.warnings.length ? `(${shown.warnings.length}) ` : "";
  document.title = `${outage ? `${outage.badge}: ` : warnings}swarmcache ${shown?.cluster ?? ""}`;
  if (outage) {
    const age = shown ? ` The data below is from ${clock(shown.at_s, true)}.` : "";
    render(byId("outage"), html("strong", {}, outage.title), ` ${outage.text}${age} Retrying.`);
  }
}

// Returns {data} or {outage}, and the pause before the next request.
async function load() {
  try {
    const reply = await fetch("dashboard.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (reply.ok) return { data: await reply.json(), pause_ms: POLL_MS };
    // A reverse proxy may send 503 too, without this header.
    const pause_ms = 1000 * reply.headers.get("Retry-After");
    if (pause_ms) return { outage: OUTAGES.busy, pause_ms };
  } catch {
    // The browser does not tell why a request failed.
  }
  return { outage: OUTAGES.lost, pause_ms: RETRY_MS };
}

async function poll() {
  // A hidden tab costs the tracker nothing.
  if (document.hidden && shown) {
    document.addEventListener("visibilitychange", poll, { once: true });
    return;
  }
  const { data, outage, pause_ms } = await load();
  setTimeout(poll, pause_ms);
  if (data && data.at_s !== shown?.at_s) show(data);
  showConnection(outage);
}

function setUpTheme() {
  const root = document.documentElement;
  const system = () => (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  // Storage raises an error where the browser blocks it. The choice then lasts until a reload.
  const withStorage = (use) => {
    try {
      return use(localStorage);
    } catch {
      return null;
    }
  };
  root.style.colorScheme = withStorage((storage) => storage.getItem("theme")) ?? "";
  byId("theme").addEventListener("click", () => {
    const theme = (root.style.colorScheme || system()) === "dark" ? "light" : "dark";
    root.style.colorScheme = theme === system() ? "" : theme;
    withStorage((storage) => storage.setItem("theme", root.style.colorScheme));
  });
}

setUpTheme();
poll();
