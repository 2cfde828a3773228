// Finds the outcome of a form that moves money, whatever becomes of the connection.
//
// Such a form has the attribute data-repeatable, which promises that sending it again unchanged has no further effect.
// If no answer comes, a notice replaces the page, and the same request is repeated until an answer tells the outcome.
// An answer that leaves the outcome open says so with data-outcome, which is "unknown" or "not-started".
(() => {
  const PATIENCE_MS = 4000;
  const PATIENCE_MAX_MS = 30000;
  const UPLOAD_BYTES_PER_MS = 50;
  const RETRY_MS = 2000;
  const SLOW_CALL_MS = 8000; // With the first patience, this exceeds the console's deadline for a transaction.
  const CREDENTIAL = "X-Passkey-Credential";
  const page = document.body;

  const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  const never = () => new Promise(() => {});

  // The style sheet hides the ways to leave while "sending", and the whole page while the notice is shown.
  function enter(state) {
    const notice = document.getElementById("checking");
    page.dataset.form = state;
    notice.hidden = !["checking", "offline", "confirming"].includes(state);
    if (!notice.hidden) notice.focus();
  }

  // Not started means that this request has done nothing, which says nothing about another one.
  function tellsOutcome(response, text, isRepeat, isInDoubt) {
    const stated = new DOMParser().parseFromString(text, "text/html").querySelector("[data-outcome]")?.dataset.outcome;
    if (stated) return stated === "not-started" && !isInDoubt;
    if (response.status < 500 && response.status !== 408 && response.status !== 429) return true;
    const isFromProxy = !response.headers.has("Content-Security-Policy");
    return !isRepeat && !isFromProxy;
  }

  function isRefusedPasskey(response) {
    return [401, 403].includes(response.status) && response.headers.get("Content-Type") === "application/problem+json";
  }

  function uploadMs({ body }) {
    const bytes = [...(body?.values() ?? [])].reduce((sum, value) => sum + (value.size ?? 0), 0);
    return bytes / UPLOAD_BYTES_PER_MS;
  }

  // One press of a button. With a passkey it has several requests, each of which is repeated by itself.
  class Submission {
    isInDoubt = false;
    isUnconfirmed = false; // The passkey's confirmation is used up, and only another one can find the outcome.

    // Resolves to the whole response if it tells the outcome, and to null otherwise.
    async attempt(url, request, signal, isRepeat) {
      try {
        const response = await fetch(url, { ...request, signal });
        const text = await response.text();
        return tellsOutcome(response, text, isRepeat, this.isInDoubt) ? new Response(text || null, response) : null;
      } catch {
        return null;
      }
    }

    // The first request stays open, because it may only be slow, and no repeat gets a secret that is shown once.
    async send(url, request) {
      const controller = new AbortController();
      const patienceMs = PATIENCE_MS + uploadMs(request);
      const first = this.attempt(url, request, controller.signal, this.isInDoubt);
      try {
        const response = await Promise.race([first, sleep(patienceMs)]);
        if (response) return response;
        this.isInDoubt = true;
        const repeats = this.repeat(url, request, controller.signal, patienceMs, first);
        return await Promise.race([first.then((late) => late ?? never()), repeats]);
      } finally {
        controller.abort();
      }
    }

    async repeat(url, request, ended, patienceMs, first) {
      enter(navigator.onLine ? "checking" : "offline");
      while (!ended.aborted) {
        const isReachable = await probeConnections();
        if (ended.aborted) break;
        enter(isReachable ? "checking" : "offline");
        if (!isReachable) {
          await sleep(RETRY_MS);
          continue;
        }
        const controller = new AbortController();
        const response = await Promise.race([this.attempt(url, request, controller.signal, true), sleep(patienceMs)]);
        controller.abort();
        if (response === undefined) {
          if (patienceMs < PATIENCE_MAX_MS) patienceMs *= 2; // The server is there, so the request may only be slow.
        } else if (response === null) {
          await sleep(RETRY_MS);
        } else if (!(request.headers?.[CREDENTIAL] && isRefusedPasskey(response))) {
          if (this.isUnconfirmed && !ended.aborted) enter("confirming");
          return response;
        } else {
          // An earlier request has used the confirmation, or a restart has voided it. The server asks for another.
          await Promise.race([first, sleep(SLOW_CALL_MS)]);
          if (ended.aborted) break;
          this.isUnconfirmed = true;
          request = { ...request, headers: { ...request.headers } };
          delete request.headers[CREDENTIAL];
        }
      }
    }
  }

  window.showUnanswered = (form) => {
    for (const older of form.querySelectorAll(".passkey-problem, .unanswered")) older.remove();
    const notice = Object.assign(document.createElement("p"), { className: "notice amber unanswered" });
    notice.setAttribute("role", "alert");
    notice.textContent = page.dataset.textUnanswered;
    form.append(notice);
  };

  // A page of the console gets a new payment ID whenever it is loaded. So the tab remembers a form until its outcome is
  // known, and fills it in again after a reload or a new login.
  const storageKey = (form) => `unanswered ${location.pathname}${location.search} ${form.getAttribute("action")}`;
  const keptFields = (form) => form.querySelectorAll("input[name]:not([name=csrf_token], [type=password]), select[name]");

  function remember(form, isOpen) {
    if (!form.querySelector("[name=payment_id]")) return;
    const fields = [...keptFields(form)].map(({ name, value, checked }) => ({ name, value, checked }));
    try {
      if (isOpen) sessionStorage.setItem(storageKey(form), JSON.stringify(fields));
      else sessionStorage.removeItem(storageKey(form));
    } catch {} // Some embedded browsers have no storage.
  }

  function restore(form) {
    let saved;
    try {
      saved = JSON.parse(sessionStorage.getItem(storageKey(form)));
    } catch {}
    if (!saved) return;
    for (const field of keptFields(form)) {
      const isChoice = ["checkbox", "radio"].includes(field.type);
      const old = saved.find(({ name, value }) => name === field.name && (!isChoice || value === field.value));
      if (old && isChoice) field.checked = old.checked;
      else if (old) field.value = old.value;
    }
    showUnanswered(form);
  }

  // Like fetchWithPasskey, but it never fails for lack of an answer.
  window.fetchOutcome = async (form, url, request) => {
    const submission = new Submission();
    const wasUnanswered = Boolean(form.querySelector(".unanswered"));
    let isOpen = true;
    // A page that is being replaced can still get the outcome, which nobody would then see.
    let isLeaving = false;
    const noteLeaving = () => (isLeaving = true);
    window.addEventListener("beforeunload", noteLeaving);
    remember(form, true);
    enter("sending");
    try {
      const response = await fetchWithPasskey(form, url, request, (...sent) => submission.send(...sent));
      if (response) form.querySelector(".unanswered")?.remove();
      else if (submission.isUnconfirmed) showUnanswered(form);
      // An answer that refuses the session says nothing about an earlier request.
      if (!response) isOpen = submission.isUnconfirmed || wasUnanswered;
      else if ([401, 403, 429].includes(response.status)) isOpen = submission.isInDoubt || wasUnanswered;
      else isOpen = response.status >= 500;
      return response;
    } finally {
      window.removeEventListener("beforeunload", noteLeaving);
      remember(form, isOpen || isLeaving);
      enter("");
    }
  };

  // htmx may start before or after this script, and it loads some forms later.
  document.querySelectorAll("form[data-repeatable]").forEach(restore);
  document.addEventListener("htmx:after:init", ({ target }) => target.matches("form[data-repeatable]") && restore(target));
})();
