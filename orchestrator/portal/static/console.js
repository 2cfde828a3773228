// Warns when the page is out of date, removes old messages, and copies text. htmx does the rest.
const SILENCE_MS = 10000;
const LOST = "The connection to the console is lost, so this page may be out of date. Reconnecting…";
const banner = document.getElementById("connection");
const toast = document.getElementById("toast");
let silence, toastTimer;

function report(text) {
  if (banner.textContent !== text) banner.textContent = text;
}

function expectMessage() {
  clearTimeout(silence);
  silence = setTimeout(() => (document.hidden ? expectMessage() : report(LOST)), SILENCE_MS);
}

if (document.querySelector(".live")) expectMessage();
document.addEventListener("visibilitychange", () => silence && expectMessage());
document.addEventListener("htmx:sse:after:message", ({ detail: { message } }) => {
  if (message.event === "logged-out") location.reload(); // which leads to the login, and back
  report(message.event === "stale" ? `This page may be out of date: ${message.data}. Retrying…` : "");
  expectMessage();
});
document.addEventListener("htmx:sse:error", ({ detail }) => (detail.status === 401 ? location.reload() : report(LOST)));
// The answer to the first click of a double click may put another form or link under the pointer.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button, .receipt a")) event.preventDefault();
});
document.addEventListener("htmx:error", ({ detail }) => {
  if (detail.ctx?.request.method === "GET") return report(LOST);
  toast.innerHTML = '<div class="toast is-error"><p>No response. It is safe to send the same form again.</p></div>';
});
document.addEventListener("htmx:after:request", () => banner.textContent === LOST && report(""));
new MutationObserver(() => {
  clearTimeout(toastTimer);
  if (toast.firstChild) toastTimer = setTimeout(() => toast.replaceChildren(), 8000);
}).observe(toast, { childList: true });

document.addEventListener("click", async ({ target }) => {
  if (!target.matches("[data-copy]")) return;
  const text = target.previousElementSibling;
  getSelection().selectAllChildren(text);
  target.dataset.copy ||= target.textContent;
  try {
    await navigator.clipboard.writeText(text.textContent);
    target.textContent = "Copied";
  } catch {
    // Without a secure context or a permission there is no such API, but the selection can still be copied.
    target.textContent = document.execCommand("copy") ? "Copied" : "Selected";
  }
  setTimeout(() => (target.textContent = target.dataset.copy), 2000);
});
