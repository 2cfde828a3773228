// Keeps the page current or warns that it is not, removes old messages, copies text, and prints. htmx does the rest.
const RETRY_MS = 2000;
const texts = document.body.dataset; // from page_parts.html.j2
const banner = document.getElementById("connection");
const toast = document.getElementById("toast");
const warnings = new Map(); // for each part of the page, so that one that is current does not speak for the others
let toastTimer;

function report(part, warning) {
  warnings.set(part, warning);
  for (const [element, text] of warnings) if (!text || !element.isConnected) warnings.delete(element);
  const [text = ""] = warnings.values();
  if (banner.textContent !== text) banner.textContent = text;
}

// Repeats the request for a part of the page until the console answers. A proxy's error page never replaces the part.
async function fetchPart(part, url, request) {
  while (part.isConnected) {
    if (!document.hidden) {
      const response = await fetchLive(url, request).catch(() => null);
      if (response && response.status < 500 && response.status !== 429) return response;
      response?.body?.cancel().catch(() => {});
      report(part, texts.textLost);
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
  report(part, "");
  throw new DOMException("", "AbortError");
}

// A form whose passkey has failed stays as it is.
async function sendForm(form, url, request) {
  const send = form.matches("[data-repeatable]") ? fetchOutcome : fetchWithPasskey;
  return (await send(form, url, request)) ?? Promise.reject(new DOMException("", "AbortError"));
}

document.addEventListener("htmx:config:request", ({ detail: { ctx } }) => {
  const isPart = ctx.request.method === "GET";
  if (isPart || ctx.sourceElement.matches("[data-repeatable]")) ctx.request.timeout = 0;
  // The upload and the preview of a long list can take more than the minute that htmx allows.
  if (ctx.sourceElement.matches("[hx-encoding]")) ctx.request.timeout = 0;
  if (isPart) ctx.fetch = (url, request) => fetchPart(ctx.sourceElement, url, request);
});
document.addEventListener("htmx:before:request", ({ detail: { ctx } }) => {
  if (ctx.request.method === "POST") ctx.fetch = (url, request) => sendForm(ctx.sourceElement, url, request);
});
document.addEventListener("htmx:sse:after:message", ({ target, detail: { connection, message } }) => {
  if (message.event === "logged-out") location.reload(); // which leads to the login, and back
  report(target, message.event === "stale" ? texts.textStale.replace("{reason}", () => message.data) : "");
  // A browser opens only six connections to a server, so hidden tabs must not occupy them.
  if (document.hidden) connection.abortController.abort();
});
document.addEventListener("htmx:sse:error", ({ target }) => report(target, texts.textLost));
// The answer to the first click of a double click may put another form or link under the pointer.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("button, .receipt a")) event.preventDefault();
});
document.addEventListener("htmx:error", ({ detail }) => {
  if (detail.ctx?.request.method === "GET") return report(detail.ctx.sourceElement, texts.textLost);
  toast.innerHTML = '<div class="toast is-error"><p></p></div>';
  toast.querySelector("p").textContent = texts.textSendAgain;
});
document.addEventListener("htmx:after:request", ({ target }) => report(target, ""));
new MutationObserver(() => {
  clearTimeout(toastTimer);
  if (toast.firstChild) toastTimer = setTimeout(() => toast.replaceChildren(), 8000);
}).observe(toast, { childList: true });

document.getElementById("print")?.addEventListener("click", () => print());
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
