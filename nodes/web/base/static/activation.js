// Copies the token of an activation or pairing link from the URL into the form that htmx sends when the page has loaded.
// The URL keeps the token, so that a person can reload the page, or move it from a mail app to a browser.
const fragment = location.hash;
document.querySelector("[name=token]").value = fragment.slice(1);

// A browser does not load the page again if another link differs only in its fragment.
addEventListener("hashchange", () => {
  if (location.hash === document.querySelector(".skip").hash) history.replaceState(null, "", fragment);
  else location.reload();
});

// htmx would send the whole URL in a header, which a reverse proxy might log.
document.addEventListener("htmx:before:request", ({ detail }) => delete detail.ctx.request.headers["HX-Current-URL"]);
