// Replaces the content of a live page at an interval. Unlike a reload, this keeps open sections and the scroll position.
let intervalMs = 1000 * document.currentScript.dataset.refresh;

const PAUSE_MS = 15_000;
const FOCUSABLE = "main :is(a, input, summary, [tabindex])";
let usedAt = -Infinity;

function isInUse() {
  const hasCursor = !getSelection().isCollapsed || document.querySelector(":focus-visible");
  return hasCursor && performance.now() - usedAt < PAUSE_MS;
}

async function refresh() {
  const response = await fetch(location.origin + location.pathname + location.search);
  if ([401, 403].includes(response.status)) return warn("Out of date: your login has ended. Reload the page.");
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  // The reader may have begun to type while the server was answering, so this check comes after the request.
  if (isInUse()) return warn("Updates are paused for a few seconds, while you use the page.");

  const main = page.querySelector("main");
  const summaries = [...document.querySelectorAll("summary")];
  const wasOpen = new Map(summaries.map((summary) => [summary.textContent, summary.parentElement.open]));
  for (const summary of main.querySelectorAll("summary")) {
    summary.parentElement.open = wasOpen.get(summary.textContent) ?? summary.parentElement.open;
  }
  for (const input of main.querySelectorAll("input")) {
    input.value = document.getElementsByName(input.name)[0]?.value ?? "";
  }
  intervalMs = 1000 * page.querySelector("script[data-refresh]")?.dataset.refresh || intervalMs;
  document.title = page.title;
  const focused = [...document.querySelectorAll(FOCUSABLE)].indexOf(document.querySelector(":focus-visible"));
  document.querySelector("main").replaceWith(main);
  document.querySelectorAll(FOCUSABLE)[focused]?.focus({ preventScroll: true });
}

function warn(text) {
  document.querySelector("#age")?.replaceChildren(Object.assign(document.createElement("b"), { textContent: text }));
}

async function tick() {
  if (!document.hidden) await refresh().catch(() => warn("Out of date: the server does not answer."));
  setTimeout(tick, intervalMs);
}

for (const type of ["keydown", "input", "pointerdown", "pointerup"]) addEventListener(type, () => (usedAt = performance.now()));
// The browser restores the focus when the reader comes back, which would pause the page.
addEventListener("pagehide", () => document.activeElement?.blur());
setTimeout(tick, intervalMs);
