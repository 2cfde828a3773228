// An OpenID provider for trying things out. It takes any password, and the name that is typed is the subject.
//
//   npm ci && node provider.mjs PORT REDIRECT_URI...
import Provider from "oidc-provider";

const [port, ...redirect_uris] = process.argv.slice(2);
const clients = [{ client_id: "payments", client_secret: "not-a-secret", redirect_uris }];
const issuer = `http://127.0.0.1:${port}`;
new Provider(issuer, { clients }).listen(port, "127.0.0.1", () => console.log(`the issuer is ${issuer}`));
