// Guards the approval's button, keeps the page current, and returns to the shop.
const ARM_MS = 700;
const RETRY_MS = 2000;
const STATUS_MS = 4000;
const TIMEOUT_MS = 30000;
const RETURN_MS = 5000;
const main = () => document.querySelector("main");
const button = () => document.querySelector(".approval .primary");
let arming, returning, longPoll, isSent = false;

// Another site can uncover this page between the two clicks of a double click, or while a key is held down.
// So the button works only once the page has been in front for a moment.
function disarm() {
  clearTimeout(arming);
  arming = undefined;
  button()?.setAttribute("aria-disabled", "true");
}

function arm() {
  if (!document.hidden && !isSent) arming ??= setTimeout(() => button()?.removeAttribute("aria-disabled"), ARM_MS);
}

function start() {
  longPoll?.abort();
  disarm();
  button()?.removeAttribute("disabled");
  if (document.hasFocus()) arm();
  const link = document.querySelector("[data-follow]");
  if (link) returning = setTimeout(() => link.click(), RETURN_MS);
}

function stay() {
  clearTimeout(returning);
  document.querySelector(".leaving")?.remove();
}

// Shows the page of a response, unless its state is one of those to ignore.
async function show(response, ignored) {
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const next = page.querySelector("main[data-state]");
  if (!next || ignored.includes(next.dataset.state)) return;
  document.title = page.title;
  main().replaceWith(next);
  next.querySelector("h1[tabindex]")?.focus();
  isSent = false;
  start();
}

// The button opens the passkey's prompt. After a cancelled prompt, the form is as it was.
async function approveWithPasskey(form, label) {
  try {
    const request = { method: "POST", body: new URLSearchParams(new FormData(form)) };
    const response = await fetchWithPasskey(form, form.action, request);
    if (!response) {
      button().textContent = label;
      isSent = false;
      return arm();
    }
    await show(response, []);
  } catch {
    // The approval may have arrived, and the attempt's cookie lets the next page find out.
  }
  if (form.isConnected) main().dataset.state = "waiting";
  longPoll?.abort();
}

// Fetched rather than reloaded, so that the page outlasts an outage of its own server.
async function refresh() {
  const { state, url } = main().dataset;
  if (state === "login" || state === "form") {
    if (document.hidden) return;
    longPoll = new AbortController();
    const status = await fetchLive(`${url}/status?wait=true`, { signal: longPoll.signal }, TIMEOUT_MS);
    if ((await status.text()) !== "closed" || isSent) return;
  } else if (state !== "waiting" && state !== "unavailable") return;
  await show(await fetchLive(url, {}, TIMEOUT_MS), [state, "unavailable"]);
}

function poll(lastAt = performance.now()) {
  const delay = ["login", "form"].includes(main().dataset.state) ? lastAt + STATUS_MS - performance.now() : RETRY_MS;
  setTimeout(() => {
    const startedAt = performance.now();
    refresh().catch(() => {}).then(() => poll(startedAt));
  }, delay);
}

addEventListener("blur", disarm);
addEventListener("focus", arm);
addEventListener("pointerdown", arm); // some embedded browsers never report the focus
addEventListener("pageshow", (event) => event.persisted && location.reload());
document.addEventListener("visibilitychange", () => (document.hidden ? disarm() : document.hasFocus() && arm()));
// A browser opens only six connections to a server, so hidden tabs must not occupy them.
document.addEventListener("visibilitychange", () => document.hidden && longPoll?.abort());
document.addEventListener("keydown", (event) => {
  if (event.repeat && ["Enter", " "].includes(event.key) && event.target.closest(".approval")) event.preventDefault();
  if (event.key === "Tab" || event.key === "Escape") stay();
});
document.addEventListener("click", (event) => {
  if (event.target.closest(".leaving button")) stay();
  if (event.detail > 1 && event.target.closest(".approval .primary")) event.preventDefault();
});
document.addEventListener("submit", (event) => {
  if (!event.target.matches(".approval")) return;
  if (!button() || button().hasAttribute("aria-disabled")) return event.preventDefault();
  isSent = true;
  disarm();
  const label = button().textContent;
  button().textContent = button().dataset.processing;
  if (event.target.hasAttribute("data-passkey")) {
    event.preventDefault();
    approveWithPasskey(event.target, label);
  }
});
start();
poll();
