// Answers the server's challenges with a passkey, for every form of the console and of the approval page.
//
// The server refuses a request that needs a passkey with the status 428 and the options of a ceremony.
// The script performs the ceremony, and repeats the same request with the credential in a header. If the refusal names
// a path in resume_at, the request goes there.
(() => {
  const HEADERS = { get: "X-Passkey-Credential", create: "X-Passkey-Created" };
  const ROUNDS_MAX = 3; // A further passkey needs a confirmation, its creation, and the request that adds it.
  const texts = document.body.dataset; // from page_parts.html.j2

  class PasskeyProblem extends Error {
    constructor(message, field) {
      super(message);
      this.field = field;
    }
  }

  // Not parseRequestOptionsFromJSON and toJSON, which older browsers and some password managers lack.
  const decode = (text) => Uint8Array.from(atob(text.replace(/-/g, "+").replace(/_/g, "/")), (c) => c.charCodeAt(0));
  const encode = (bytes) =>
    btoa(String.fromCharCode(...new Uint8Array(bytes))).replace(/\+/g, "-").replace(/\//g, "_").replace(/=+$/, "");

  async function perform(ceremony, options) {
    if (!window.PublicKeyCredential) {
      throw new PasskeyProblem(isSecureContext ? texts.textUnsupported : texts.textInsecure);
    }
    options.challenge = decode(options.challenge);
    if (options.user) options.user.id = decode(options.user.id);
    for (const known of options.allowCredentials ?? options.excludeCredentials ?? []) known.id = decode(known.id);
    const credential = await navigator.credentials[ceremony]({ publicKey: options }).catch((error) => {
      throw new PasskeyProblem(explain(ceremony, error));
    });
    const response = {};
    for (const name of ["clientDataJSON", "attestationObject", "authenticatorData", "signature", "userHandle"]) {
      if (credential.response[name]) response[name] = encode(credential.response[name]);
    }
    return JSON.stringify({ type: credential.type, id: credential.id, rawId: encode(credential.rawId), response });
  }

  function explain(ceremony, error) {
    if (/certificate/i.test(error.message)) return texts.textUntrusted;
    if (error.name === "SecurityError") return texts.textWrongHost;
    if (error.name === "InvalidStateError") return texts.textDuplicate;
    // Browsers deliberately do not say whether the prompt was cancelled, timed out, or found no passkey.
    return ceremony === "create" ? texts.textNotAdded : texts.textNotConfirmed;
  }

  function show(form, text, field) {
    const notice = Object.assign(document.createElement("p"), { className: "notice red passkey-problem" });
    notice.setAttribute("role", "alert");
    notice.textContent = text[0].toUpperCase() + text.slice(1) + (text.endsWith(".") ? "" : ".");
    if (field) notice.dataset.field = field; // for mistakes.js
    form.append(notice);
    notice.scrollIntoView({ block: "nearest" });
  }

  // Like fetch. If the passkey fails, the form shows why and keeps its fields, and the result is null.
  window.fetchWithPasskey = async (form, url, request, send = fetch) => {
    document.querySelector(".passkey-problem")?.remove();
    let answer = {};
    for (let round = 1; ; round++) {
      const response = await send(url, { ...request, headers: { ...request.headers, ...answer } });
      if (response.headers.get("Content-Type") !== "application/problem+json") return response;
      const problem = await response.json();
      try {
        if (!problem.ceremony || round === ROUNDS_MAX) throw new PasskeyProblem(problem.detail, problem.field);
        answer = { [HEADERS[problem.ceremony]]: await perform(problem.ceremony, JSON.parse(problem.options)) };
        url = problem.resume_at || url;
      } catch (error) {
        if (!(error instanceof PasskeyProblem)) throw error;
        show(form, error.message, error.field);
        return null;
      }
    }
  };

  document.addEventListener("submit", async (event) => {
    const form = event.target;
    if (!form.matches(".passkey-login")) return;
    event.preventDefault();
    try {
      const response = await fetchWithPasskey(form, form.action, { method: "POST" });
      if (response) location.replace((await response.json()).next);
    } catch {
      show(form, texts.textNoResponse);
    }
  });
})();
