// Moves the explanation of a mistake to the field that its data-field names. Without such a field, it stays where it is.
(() => {
  let submitted;

  function findField(notice) {
    const scope = notice.closest("form") ?? (submitted?.isConnected ? submitted : document);
    const fields = scope.querySelectorAll(`[name="${CSS.escape(notice.dataset.field)}"]:not([type=hidden])`);
    const shown = [...fields].filter((field) => !field.closest("[hidden]"));
    return shown.find((field) => field.value) ?? shown[0]; // Several fields share a name if there is one for each bank.
  }

  function place(notice) {
    const field = findField(notice);
    if (!field) return;
    notice.closest(".toast")?.remove();
    notice.classList.add("notice", "red", "mistake");
    notice.id = "mistake";
    notice.setAttribute("role", "alert");
    (field.closest("fieldset:has([type=checkbox], [type=radio])") ?? field.closest("label") ?? field).after(notice);
    field.setAttribute("aria-invalid", "true");
    field.setAttribute("aria-describedby", notice.id);
    field.closest("details")?.setAttribute("open", "");
    field.closest("[popover]")?.togglePopover?.(true);
    field.focus();
    notice.scrollIntoView({ block: "nearest" });
  }

  function clear() {
    document.getElementById("mistake")?.remove();
    for (const field of document.querySelectorAll("[aria-describedby=mistake]")) {
      field.removeAttribute("aria-invalid");
      field.removeAttribute("aria-describedby");
    }
  }

  const placeAll = () => document.querySelectorAll("[data-field]:not(.mistake)").forEach(place);
  document.addEventListener("submit", ({ target }) => {
    submitted = target;
    clear();
  }, true);
  new MutationObserver(placeAll).observe(document.body, { childList: true, subtree: true });
  placeAll();
})();
