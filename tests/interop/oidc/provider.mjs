// node provider.mjs PORT CONSOLE_URL REALM_FILE: a provider with the people of the manual's realm.
// It differs from Keycloak where providers do: opaque access tokens, a client secret, and refresh tokens that work once.
import { generateKeyPairSync } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import Provider from "oidc-provider";

const [port, consoleUrl, realmFile] = process.argv.slice(2);
const realm = JSON.parse(readFileSync(realmFile, "utf8"));
const { users, accessTokenLifespan = 3600, ssoSessionIdleTimeout = 86400 } = realm;
const userNamed = (name) => users.find((each) => each.username === name);
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
const LOGIN_FORM =
  '<form method="post"><input id="username" name="username"><input id="password" name="password"><button>Sign in</button></form>';

function findAccount(_context, name) {
  const { firstName, lastName, groups } = userNamed(name);
  const claims = () => ({
    sub: name,
    name: `${firstName} ${lastName}`,
    groups: groups.map((each) => each.slice(1)),
  });
  return { accountId: name, claims };
}

/** People need not consent to an application of their own company. */
async function loadExistingGrant({ oidc }) {
  const grant = new oidc.provider.Grant({ clientId: "mq9", accountId: oidc.session.accountId });
  grant.addOIDCScope("openid profile groups");
  await grant.save();
  return grant;
}

// The library's own pages would load fonts from the internet.
const provider = new Provider(`http://localhost:${port}`, {
  clients: [
    {
      client_id: "mq9",
      client_secret: "a secret: 100% + more",
      grant_types: ["authorization_code", "refresh_token"],
      redirect_uris: [consoleUrl],
      post_logout_redirect_uris: [consoleUrl],
    },
  ],
  jwks: { keys: [privateKey.export({ format: "jwk" })] },
  cookies: { keys: ["test"] },
  claims: { profile: ["name"], groups: ["groups"] },
  conformIdTokenClaims: false,
  clientBasedCORS: () => false,
  pkce: { required: () => true },
  issueRefreshToken: () => true,
  expiresWithSession: () => false,
  rotateRefreshToken: true,
  ttl: { IdToken: accessTokenLifespan, RefreshToken: ssoSessionIdleTimeout },
  findAccount,
  loadExistingGrant,
  renderError: (context, problem) => (context.body = problem),
  features: {
    devInteractions: { enabled: false },
    revocation: { enabled: true },
    rpInitiatedLogout: {
      logoutSource(context, form) {
        const confirm = '<button form="op.logoutForm" name="logout" value="yes"></button>';
        context.body = `<html>${form}${confirm}<script>document.querySelector("button").click()</script>`;
      },
    },
  },
});

async function logIn(request, response) {
  const form = new URLSearchParams(await text(request));
  const user = userNamed(form.get("username"));
  if (user && user.credentials[0].value === form.get("password"))
    return provider.interactionFinished(request, response, { login: { accountId: user.username } });
  if (request.method === "GET")
    return response.writeHead(200, { "Content-Type": "text/html" }).end(LOGIN_FORM);
  const refusal = { error: "access_denied", error_description: "the account is locked" };
  return provider.interactionFinished(request, response, refusal);
}

const serve = provider.callback();
createServer((request, response) =>
  (request.url.startsWith("/interaction/") ? logIn : serve)(request, response),
).listen(Number(port), "127.0.0.1", () => console.log("Listening on", port));
