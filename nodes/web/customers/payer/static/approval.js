// Guards the approval's button, keeps the page current, and returns to the shop.
const ARM_MS = 700;
const RETRY_MS = 2000;
const STATUS_MS = 4000;
const TIMEOUT_MS = 30000;
const RETURN_MS = 5000;
const main = () => document.querySelector("main");
const button = () => document.querySelector("[data-processing]");
const isOpen = () => ["login", "login_first", "form"].includes(main().dataset.state);
const entries = () => document.querySelectorAll("[name=amount], [name=memo]");
let arming, returning, longPoll, isSent = false, hasTried = false;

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

// What the payer has typed survives a login and a reload. It is not in the URL, where another site could set it.
function syncEntry(input, isTyped) {
  const key = `${main().dataset.url} ${input.name}`;
  try {
    if (isTyped || input.value) sessionStorage.setItem(key, input.value);
    else input.value = sessionStorage.getItem(key) ?? "";
  } catch {
    // Some embedded browsers have no storage.
  }
}

// The other logins become the main thing if this browser cannot use a passkey.
function dropPasskeys() {
  for (const part of document.querySelectorAll(".express, .passkey-login, .choice, .other-logins summary")) part.hidden = true;
  document.querySelector(".other-logins")?.setAttribute("open", "");
}

function start() {
  if (!window.PublicKeyCredential) dropPasskeys();
  for (const input of entries()) {
    syncEntry(input, false);
    if (input.value) input.closest("details")?.setAttribute("open", ""); // No memo is sent unseen.
    input.addEventListener("input", () => syncEntry(input, true));
  }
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

// The button may open the passkey's prompt. After a cancelled prompt or a mistake, the form is as it was.
async function approve(form, label) {
  history.replaceState(null, "", main().dataset.url); // After a decline, a transfer has a new address.
  hasTried = true;
  document.querySelector(".not-paid")?.remove();
  const request = { method: "POST", body: new URLSearchParams(new FormData(form)) };
  const response = await fetchOutcome(form, form.action, request);
  if (!response) {
    button().textContent = label;
    isSent = false;
    return arm();
  }
  await show(response, []);
  if (form.isConnected) main().dataset.state = "waiting"; // The answer was not this page, and the next one finds out.
  longPoll?.abort();
}

// Fetched rather than reloaded, so that the page outlasts an outage of its own server.
async function refresh() {
  const { state, url } = main().dataset;
  if (isOpen()) {
    if (document.hidden || "transfer" in main().dataset) return;
    longPoll = new AbortController();
    const status = await fetchLive(`${url}/status?wait=true`, { signal: longPoll.signal }, TIMEOUT_MS);
    if ((await status.text()) !== "closed" || isSent) return;
  } else if (state !== "waiting" && state !== "unavailable") return;
  await show(await fetchLive(url, {}, TIMEOUT_MS), [state, "unavailable"]);
  if (!hasTried || !button() || document.querySelector(".action .notice.red")) return;
  // The approval's call has ended, and the gateway offers the form again only if it has no such payment.
  if (state === "waiting" && main().dataset.state === "form") showNotPaid(button().form);
  else showUnanswered(button().form);
}

function showNotPaid(form) {
  const notice = Object.assign(document.createElement("p"), { className: "notice red not-paid" });
  notice.setAttribute("role", "alert");
  notice.textContent = form.dataset.textNotPaid;
  form.before(notice);
}

function poll(lastAt = performance.now()) {
  const delay = isOpen() ? lastAt + STATUS_MS - performance.now() : RETRY_MS;
  setTimeout(() => {
    const startedAt = performance.now();
    refresh().catch(() => {}).then(() => poll(startedAt));
  }, delay);
}

addEventListener("blur", disarm);
addEventListener("focus", arm);
addEventListener("pointerdown", arm); // some embedded browsers never report the focus
document.addEventListener("visibilitychange", () => (document.hidden ? disarm() : document.hasFocus() && arm()));
// A browser opens only six connections to a server, so hidden tabs must not occupy them.
document.addEventListener("visibilitychange", () => document.hidden && longPoll?.abort());
document.addEventListener("keydown", (event) => {
  if (event.repeat && ["Enter", " "].includes(event.key) && event.target.closest(".approval")) event.preventDefault();
  // Enter only closes the keyboard, so that the payer sees the amount and the payee before paying.
  if (event.key === "Enter" && [...entries()].includes(event.target)) {
    event.preventDefault();
    button()?.focus();
  }
  if (event.key === "Tab" || event.key === "Escape") stay();
});
document.addEventListener("click", (event) => {
  if (event.target.closest(".leaving button")) stay();
  if (event.detail > 1 && event.target.closest("[data-processing]")) event.preventDefault();
});
document.addEventListener("submit", (event) => {
  if (!event.target.matches(".approval, .express")) return;
  event.preventDefault();
  if (!button() || button().hasAttribute("aria-disabled")) return;
  isSent = true;
  disarm();
  const label = button().textContent;
  button().textContent = button().dataset.processing;
  approve(event.target, label);
});
start();
poll();
