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
      // A complete line may contain results that were already sent, so a parse error must not be skipped.
      for (const record of JSON.parse(bytes.toString("utf8", start, end))) replay(record);
    }
    // An incomplete last line was cut off by a crash. Its results were never sent, so it is safe to discard.
    fs.ftruncateSync(this.#fd, start);
    // The previous process may have died between writing and syncing, and our responses will rely on its writes.
    fs.fsyncSync(this.#fd);
    // A new file survives a crash only after its directory has been synced.
    const folder = fs.openSync(path.dirname(file), "r");
    fs.fsyncSync(folder);
    fs.closeSync(folder);
  }

  /** Queues a record. Records that arrive while the disk is busy are committed together, with a single sync. */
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
      // The state in memory is now ahead of the disk, and a second sync could succeed even though the data is lost.
      // The only safe recovery is to restart and replay the journal.
      console.error("cannot write the journal:", error);
      process.exit(1);
    }
  }
}
