// Warns when the page is out of date, removes old messages, and copies text. htmx does the rest.
const SILENCE_MS = 10000;
const texts = document.body.dataset; // from page_parts.html.j2
const LOST = texts.textLost;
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
  report(message.event === "stale" ? texts.textStale.replace("{reason}", () => message.data) : "");
  expectMessage();
});
document.addEventListener("htmx:sse:error", ({ detail }) => (detail.status === 401 ? location.reload() : report(LOST)));
// The answer to the first click of a double click may put another form or link under the pointer.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button, .receipt a")) event.preventDefault();
});
document.addEventListener("htmx:error", ({ detail }) => {
  if (detail.ctx?.request.method === "GET") return report(LOST);
  toast.innerHTML = '<div class="toast is-error"><p></p></div>';
  toast.querySelector("p").textContent = texts.textSendAgain;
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
    target.textContent = texts.textCopied;
  } catch {
    // Without a secure context or a permission there is no such API, but the selection can still be copied.
    target.textContent = document.execCommand("copy") ? texts.textCopied : texts.textSelected;
  }
  setTimeout(() => (target.textContent = target.dataset.copy), 2000);
});
