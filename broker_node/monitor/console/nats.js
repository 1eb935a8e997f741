// The console's client of the broker: sends requests with the login of this tab, and renews it.
// It never repeats a request. After a failure, the next request opens a new connection.
import { BrokerError, Connection } from "./connection.js";
import { jsonText } from "./json.js";
import { isRenewalDue, renewed } from "./sso.js";
import { currentVisit, deleteLogin, storedLogin, storeLogin } from "./stored.js";
import { withLocalTimes } from "./time.js";

export { BrokerError };

const encoder = new TextEncoder();

function checked(reply) {
  if (!reply.error) return reply;
  throw new BrokerError(withLocalTimes(reply.error.description ?? reply.error), reply.code);
}

function refuseAfterLogout(visit) {
  if (visit !== currentVisit()) throw new Error("you have logged out since it began");
}

export class Client {
  credentials = storedLogin().credentials; // each login and logout makes a new object
  session = storedLogin().session; // of single sign-on, or null
  sessionEnd = null; // an error, if the login has ended without a logout
  tenant = ""; // of the user, after `login` or `identify`
  followBrowser = () => {}; // applies a logout of another tab, before anything uses the login
  onSessionEnd = () => {};
  #connection = null; // for the next request
  #connections = new Set(); // also those that only finish their requests, or try a login
  #renewal = null; // {session, done}, while the token of this session is being renewed
  #suspension = null; // a promise with its functions, while the page does not run

  /** Who is logged in; empty without a login. */
  get user() {
    if (this.session) return this.session.name;
    const { user, auth_token: token = "" } = this.credentials;
    return user ?? (token.startsWith("mq9operator_") ? "operator" : token && "API key");
  }

  /**
   * Use these credentials, and return the broker's {user, tenant} for them. `visit` is the one in
   * which the login began. If the broker refuses them (code LOGIN), the present login stays.
   */
  async login({ credentials, session = null, visit }) {
    const connection = this.#open(credentials);
    let identity;
    try {
      identity = checked(await connection.request("$mq9.AI.ACCESS.CHECK", encoder.encode("{}")));
      this.followBrowser();
      refuseAfterLogout(visit);
    } catch (failure) {
      connection.close();
      refuseAfterLogout(visit); // a logout outranks any failure: it may have closed the connection
      throw failure;
    }
    for (const each of this.#connections) if (each !== connection) each.close();
    this.#connection = connection;
    this.credentials = credentials;
    this.session = session && { ...session, name: session.name || identity.user };
    this.sessionEnd = null;
    this.tenant = identity.tenant;
    storeLogin(this);
    return identity;
  }

  /** Ask the broker for the tenant of the user. */
  async identify() {
    this.tenant = (await this.request("ACCESS.CHECK")).tenant;
  }

  /** Forget the login of this tab. */
  logout() {
    this.#disconnect();
    this.credentials = {};
    this.session = this.sessionEnd = null;
    this.tenant = "";
    deleteLogin();
  }

  /** The broker or the provider has refused the login of this tab. Returns the error to show. */
  endSession() {
    this.logout();
    this.sessionEnd = new BrokerError("Your session has ended. Log in again.", "LOGIN");
    this.onSessionEnd();
    return this.sessionEnd;
  }

  /** A page that does not run could not close its connection at a logout, so it keeps none. */
  suspend() {
    this.#suspension ??= Promise.withResolvers();
    this.#disconnect();
  }

  resume() {
    this.#suspension?.resolve();
    this.#suspension = null;
  }

  /** Wait until `credentials` can be sent. A request never goes on under another login. */
  async prepare() {
    const { credentials } = this;
    await this.#confirm(credentials);
    if (!isRenewalDue(this.session)) return;
    await this.#renewOnce();
    await this.#confirm(credentials);
  }

  async #confirm(credentials) {
    this.followBrowser();
    while (this.#suspension) await this.#suspension.promise;
    if (this.sessionEnd) throw this.sessionEnd;
    if (credentials !== this.credentials) throw new BrokerError("The login has changed.", "CLOSED");
  }

  /** All requests wait for the same renewal, because a refresh token may work only once. */
  #renewOnce() {
    const { session } = this;
    if (this.#renewal?.session === session) return this.#renewal.done;
    const done = this.#renew(session).finally(() => {
      if (this.#renewal?.session === session) this.#renewal = null;
    });
    this.#renewal = { session, done };
    return done;
  }

  async #renew(session) {
    const next = await renewed(session);
    this.followBrowser();
    while (this.#suspension) await this.#suspension.promise;
    if (this.session !== session) return; // the person has logged out meanwhile
    if (!next) throw this.endSession();
    this.session = next;
    this.credentials.auth_token = next.token;
    storeLogin(this);
    // The broker closes a connection when its token expires.
    if (next.token !== session.token) this.#connection?.retire();
  }

  /** Run a command, such as `MSG.SEND.orders`. The payload is text, bytes, or else sent as JSON. */
  request(command, payload = {}, headers = {}) {
    return this.#request(`$mq9.AI.${command}`, payload, headers);
  }

  /** Send a request of the JetStream API, for example `STREAM.INFO.ORDERS`. */
  jetstream(call) {
    return this.#request(`$JS.API.${call}`, {}, {});
  }

  async #request(subject, payload, headers) {
    if (/[\s*>]/.test(subject))
      throw new BrokerError("An address cannot contain spaces, * or >.", "INVALID_ADDRESS");
    const bytes =
      payload instanceof Uint8Array
        ? payload
        : encoder.encode(typeof payload === "string" ? payload : jsonText(payload));
    await this.prepare();
    const { credentials } = this;
    if (!this.#connection?.isUsable) this.#connection = this.#open(credentials);
    const reply = await this.#connection.request(subject, bytes, headers).catch((failure) => {
      const isRefused = failure.code === "LOGIN" && this.user && credentials === this.credentials;
      throw isRefused ? this.endSession() : (this.sessionEnd ?? failure);
    });
    return checked(reply);
  }

  #open(credentials) {
    const connection = new Connection(credentials, () => this.#connections.delete(connection));
    this.#connections.add(connection);
    return connection;
  }

  #disconnect() {
    for (const connection of this.#connections) connection.close();
    this.#connection = null;
  }
}
