// Says when the page is not current, and removes old messages. htmx does the rest.
const SILENCE_MS = 10000;
const LOST = "The connection to the console is lost, and this page is not current. Reconnecting…";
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
  report(message.event === "stale" ? `This page is not current: ${message.data}. Retrying…` : "");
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
