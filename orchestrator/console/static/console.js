// Says when the page is not current, and removes old messages. htmx does the rest.
const SILENCE_MS = 6000;
const LOST = "The connection to the console is lost, and this page is not current. Reconnecting…";
const banner = document.getElementById("connection");
const toast = document.getElementById("toast");
let silence, toastTimer;

function report(text) {
  if (banner.textContent !== text) banner.textContent = text;
}

document.addEventListener("htmx:sse:after:message", ({ detail: { message } }) => {
  if (message.event === "logged-out") location.assign("/login");
  report(message.event === "stale" ? `This page is not current: ${message.data}. Retrying…` : "");
  clearTimeout(silence);
  silence = setTimeout(() => document.hidden || report(LOST), SILENCE_MS);
});
document.addEventListener("htmx:sse:error", () => report(LOST));
document.addEventListener("htmx:error", () => {
  toast.innerHTML = '<div class="toast is-error"><p>No response. It is safe to send the same form again.</p></div>';
});
new MutationObserver(() => {
  clearTimeout(toastTimer);
  if (toast.firstChild) toastTimer = setTimeout(() => toast.replaceChildren(), 8000);
}).observe(toast, { childList: true });
