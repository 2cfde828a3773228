// An append-only file with one line of JSON for each commit. Only one process may have it open: see `bank start`.
import fs from "node:fs";
import path from "node:path";
import { promisify } from "node:util";

const appendFile = promisify(fs.appendFile);
const fdatasync = promisify(fs.fdatasync);

export class Journal {
  #fd;
  #waiting = [];
  #lastCommit = Promise.resolve();

  /** Opens or creates the file, and calls `replay` with each of its records. */
  constructor(file, replay) {
    this.#fd = fs.openSync(file, "a+", 0o600);
    const bytes = fs.readFileSync(this.#fd);
    let start = 0;
    for (let end; (end = bytes.indexOf("\n", start)) >= 0; start = end + 1) {
      // A whole line that does not parse may have been answered. So it throws, and is not skipped.
      for (const record of JSON.parse(bytes.toString("utf8", start, end))) replay(record);
    }
    // A line without its end was cut off by a crash, so nobody has been told of it.
    fs.ftruncateSync(this.#fd, start);
    // The last process may have died between write and sync, and we are about to answer from what it wrote.
    fs.fsyncSync(this.#fd);
    // The name of a new file is durable only once its folder is.
    const folder = fs.openSync(path.dirname(file), "r");
    fs.fsyncSync(folder);
    fs.closeSync(folder);
  }

  /** Records that arrive while the disk is busy share the next commit, and so one sync. */
  append(record) {
    if (this.#waiting.push(record) === 1) this.#lastCommit = this.#lastCommit.then(() => this.#commit());
  }

  /** Resolves when everything that has been appended so far is on the disk. */
  durable() {
    return this.#lastCommit;
  }

  async #commit() {
    try {
      await appendFile(this.#fd, JSON.stringify(this.#waiting.splice(0)) + "\n");
      await fdatasync(this.#fd);
    } catch (error) {
      // Memory is now ahead of the disk, and a second sync can succeed although the data is lost. Only a replay is safe.
      console.error("cannot write the journal:", error);
      process.exit(1);
    }
  }
}
