// Nobody touches a stall's screen between sales. While the screen is visible, it extends the session as a click
// would (activity.js), and keeps the display on. A till has no session to extend.
(() => {
  const idleTimeoutS = document.querySelector("[data-idle-timeout-s]")?.dataset.idleTimeoutS;
  const intervalMs = idleTimeoutS ? (1000 * idleTimeoutS) / 5 : 60000;
  const body = new URLSearchParams({ csrf_token: document.querySelector("main").dataset.csrfToken });
  let wakeLock;

  function stayAwake() {
    if (document.hidden) return;
    if (idleTimeoutS) fetchLive("/activity", { method: "POST", body }).catch(() => {});
    if (wakeLock?.released !== false) navigator.wakeLock?.request("screen").then((lock) => (wakeLock = lock), () => {});
  }

  document.addEventListener("visibilitychange", stayAwake);
  setInterval(stayAwake, intervalMs);
  stayAwake();
})();
