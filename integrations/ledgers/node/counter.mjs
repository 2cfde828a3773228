// Sends a command such as `withdraw alice 500` to the running server. This script does not write to the journal
// itself, because the server would then not see a withdrawal when it checks the funds (rule 4).
// The exit code is 0 if the command succeeded, 1 if it was refused, and 2 if the outcome is unknown.
import http from "node:http";

http
  .request({ socketPath: "counter.sock", method: "POST" }, (response) => {
    process.exitCode = response.statusCode === 200 ? 0 : response.statusCode < 500 ? 1 : 2;
    if (process.exitCode) response.pipe(process.stderr);
    else response.resume();
  })
  .on("error", (error) => {
    console.error(error.message);
    process.exitCode = 2;
  })
  .end(JSON.stringify(process.argv.slice(2)));
