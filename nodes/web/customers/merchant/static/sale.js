// Plays the sound of a paid sale, focuses the amount, and withdraws Undo when its time is up.
(() => {
  const RUNG_KEY = `rung ${location.pathname}`;
  const LATE_MS = 1000;
  const REACTION_MS = 700;
  let audio, shown, rungId, undoTimer;

  // A browser starts audio only during a tap, and iOS suspends it again whenever the phone is locked.
  function unlock() {
    if (navigator.audioSession) navigator.audioSession.type = "playback"; // iOS then ignores the silent switch.
    audio ??= new AudioContext();
    return audio.resume();
  }

  async function ring(saleId) {
    if (saleId === rungId) return;
    rungId = saleId;
    try {
      if (localStorage.getItem(RUNG_KEY) === saleId) return; // in another tab, or before a reload
      localStorage.setItem(RUNG_KEY, saleId);
    } catch {} // The browser blocks storage.
    const askedAt = Date.now();
    await unlock();
    // Locked audio resumes at the next tap, when the sound would seem to confirm another sale.
    if (Date.now() - askedAt > LATE_MS || !shown.matches(".is-paid")) return;
    [880, 1320].forEach((frequency, index) => {
      const tone = audio.createOscillator(), volume = audio.createGain(), start = audio.currentTime + 0.14 * index;
      tone.frequency.value = frequency;
      volume.gain.setValueAtTime(0.6, start);
      volume.gain.exponentialRampToValueAtTime(0.001, start + 0.6);
      tone.connect(volume).connect(audio.destination);
      tone.start(start);
      tone.stop(start + 0.6);
    });
  }

  function enter() {
    const screen = document.getElementById("screen");
    if (screen === shown) return;
    shown = screen;
    document.getElementById("toast").replaceChildren(); // Its message was about the previous screen.
    screen.querySelector("[name=amount]")?.focus();
    if (screen.matches(".is-paid")) {
      ring(screen.dataset.sale).catch(() => {});
      // Next sale takes the place of Cancel, and a tap that was meant for Cancel must not dismiss the tick.
      const next = screen.querySelector(".next button");
      next.disabled = true;
      setTimeout(() => (next.disabled = false), REACTION_MS);
    }
    clearTimeout(undoTimer);
    const undo = screen.querySelector(".undo");
    if (!undo) return;
    undoTimer = setTimeout(() => (undo.hidden = true), 1000 * undo.dataset.remainingS);
    // After an error, only another try tells whether the money went back.
    undo.addEventListener("htmx:before:request", () => clearTimeout(undoTimer));
  }

  for (const type of ["click", "touchend", "keydown"]) addEventListener(type, () => unlock().catch(() => {}), true);
  new MutationObserver(enter).observe(document.querySelector("main"), { childList: true });
  enter();
})();
