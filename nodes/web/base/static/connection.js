// Notices a connection that has fallen silent, as when a phone leaves a wireless network. Nothing resets such a
// connection, so the browser would wait for ever. Every request that a page makes by itself goes through fetchLive,
// and outcome.js does the same for the forms that move money.
// The web views of iOS 15 and Chrome 90 lack AbortSignal.timeout and AbortSignal.any.
(() => {
  const ANSWER_MS = 15000;
  const SILENCE_MS = 10000; // A stream (pages.live) sends an event every few seconds, even if nothing has changed.
  const PROBE_MS = 2000;
  const CONNECTIONS_MAX = 6;

  // The browser's idle connections have probably died too, and each would swallow one retry or one form.
  // It closes a connection whose request is aborted. Resolves to whether any connection has reached the server.
  window.probeConnections = async () => {
    const probes = new AbortController();
    setTimeout(() => probes.abort(), PROBE_MS);
    const probe = () => fetch("/livez", { method: "HEAD", cache: "no-store", signal: probes.signal });
    const results = await Promise.allSettled(Array.from({ length: CONNECTIONS_MAX }, probe));
    return results.some(({ status }) => status === "fulfilled");
  };

  // Like fetch, but fails if the response does not begin within answerMs, or if its body stalls.
  window.fetchLive = async (url, request = {}, answerMs = ANSWER_MS) => {
    const controller = new AbortController();
    request.signal?.addEventListener("abort", () => controller.abort());

    const within = (ms, pending) =>
      new Promise((resolve, reject) => {
        const timer = setTimeout(() => {
          reject(new Error("the connection is silent"));
          controller.abort();
          probeConnections();
        }, ms);
        pending.then(resolve, reject).finally(() => clearTimeout(timer));
      });

    const response = await within(answerMs, fetch(url, { ...request, signal: controller.signal }));
    if (!response.body || response.status === 204) return response;
    const reader = response.body.getReader();
    async function pull(body) {
      const { done, value } = await within(SILENCE_MS, reader.read());
      if (done) body.close();
      else body.enqueue(value);
    }
    return new Response(new ReadableStream({ pull, cancel: () => controller.abort() }), response);
  };
})();
