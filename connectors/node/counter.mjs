// Sends its arguments to the server. It does not write the journal itself, because then the server's check of funds
// would not see a withdrawal (rule 4). Exits with 0 if it is done, 1 if it is refused, and 2 if the outcome is unknown.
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
