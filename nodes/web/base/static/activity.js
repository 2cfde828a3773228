// Extends the session while a person uses the page, and leaves the page when the session may have ended.
// The server enforces the idle timeout.
(() => {
  const REPORT_INTERVAL_MS = 5000;
  const CHECK_INTERVAL_MS = 1000;
  const page = () => document.querySelector("main").dataset; // the approval page replaces this element
  const send = (options) => fetchLive(`${page().url ?? ""}/activity`, options);
  let reportedAt = -Infinity, deadline;

  function reportActivity({ isTrusted, timeStamp }) {
    if (!isTrusted || !page().csrfToken || timeStamp - reportedAt < REPORT_INTERVAL_MS) return;
    reportedAt = timeStamp;
    const body = new URLSearchParams({ csrf_token: page().csrfToken });
    send({ method: "POST", body, keepalive: true }).catch(() => {}); // keepalive, because a click may leave the page
  }

  // Another tab may have extended the session, so the page asks before it leaves.
  async function checkDeadline() {
    if (!page().csrfToken) return;
    deadline ??= Date.now() + 1000 * page().remainingS;
    if (Date.now() < deadline) return;
    const response = await send();
    if (response.ok) deadline = Date.now() + 1000 * Number(await response.text());
    if (response.status !== 401) return;
    deadline = Infinity;
    if (page().url) location.replace(page().url);
    else location.reload(); // which leads to the login, and back
  }

  // A timer for the whole timeout would not advance while the computer sleeps.
  const watch = () => setTimeout(() => checkDeadline().catch(() => {}).then(watch), CHECK_INTERVAL_MS);

  // Not "scroll" or "focus", which a page can cause by itself. A screen reader may send only "click".
  for (const type of ["pointerdown", "click", "keydown", "wheel"]) {
    addEventListener(type, reportActivity, { capture: true, passive: true });
  }
  // Despite no-store, the Back button may restore a page from memory, even after a logout.
  addEventListener("pageshow", ({ persisted }) => {
    if (!persisted) return;
    document.body.hidden = true;
    location.reload();
  });
  watch();
})();
