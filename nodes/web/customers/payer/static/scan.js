// Reads QR codes with the camera, and opens the first payment link of this cluster. See scan.py.
(() => {
  const PAUSE_MS = 100;
  const SIDE_MAX = 720; // pixels; a larger picture takes a cheap phone too long
  const scanner = document.getElementById("scanner");
  const video = scanner.querySelector("video");
  const retry = scanner.querySelector("button");
  const picture = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
  const { origin, paths, decoder } = scanner.dataset;
  let turn = 0; // changes whenever the camera stops, so that a late answer of the browser is discarded
  let loading;

  function show(state) {
    for (const text of scanner.querySelectorAll("[data-state]")) text.hidden = text.dataset.state !== state;
    video.hidden = !video.srcObject;
    retry.hidden = !["found", "refused", "missing", "offline"].includes(state);
  }

  // The text is compared as it is. A URL parser would first repair it, and accept user names, dots and backslashes.
  function toPath(text) {
    const path = text.slice(origin.length);
    return text.startsWith(origin) && new RegExp(`^(?:${paths})$`).test(path) ? path : "";
  }

  // Reads the middle square of the picture, which is the part that the page shows.
  function read() {
    const { videoWidth: width, videoHeight: height } = video;
    if (!window.jsQR || !width || video.readyState < video.HAVE_CURRENT_DATA) return "";
    const side = Math.min(width, height);
    const size = (picture.canvas.width = picture.canvas.height = Math.min(side, SIDE_MAX));
    try {
      picture.drawImage(video, (width - side) / 2, (height - side) / 2, side, side, 0, 0, size, size);
      return jsQR(picture.getImageData(0, 0, size, size).data, size, size, { inversionAttempts: "dontInvert" })?.data;
    } catch {
      return ""; // The decoder throws on some damaged codes, and the next picture may be better.
    }
  }

  function release(stream) {
    for (const track of stream?.getTracks() ?? []) track.stop();
  }

  function stop(state) {
    turn++;
    release(video.srcObject);
    video.srcObject = null;
    show(state);
  }

  // The decoder is loaded while the browser asks for the camera.
  function loadDecoder() {
    loading ??= new Promise((onload, onerror) => {
      document.head.append(Object.assign(document.createElement("script"), { src: decoder, onload, onerror }));
    }).catch(() => {
      loading = null;
      stop("offline");
    });
    return loading;
  }

  async function start() {
    stop("starting");
    if (document.hidden) return;
    const own = turn;
    const loaded = loadDecoder();
    try {
      const wanted = { facingMode: "environment", width: { ideal: 1280 }, height: { ideal: 720 } };
      const stream = await navigator.mediaDevices.getUserMedia({ video: wanted });
      if (own !== turn) return release(stream);
      stream.getTracks()[0].onended = () => stop("missing");
      video.srcObject = stream;
      show("starting");
      await Promise.all([video.play(), loaded]);
    } catch (error) {
      if (own === turn) stop(error.name === "NotAllowedError" ? "refused" : "missing");
    }
    if (own === turn) show("scanning");
    while (own === turn) {
      const text = read();
      if (text && toPath(text)) {
        stop("found");
        return location.replace(toPath(text)); // so that Back does not scan the same code again
      }
      if (text) show("foreign");
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
  }

  retry.addEventListener("click", start);
  document.addEventListener("visibilitychange", start);
  addEventListener("pagehide", () => stop("starting"));
  addEventListener("pageshow", ({ persisted }) => persisted && start());
  start();
})();
