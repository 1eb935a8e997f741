// What the browser stores about a login, and how a tab learns of a logout that it has not seen.
//
// Credentials are in the storage of the tab, which the browser deletes with the tab. But it also
// copies and restores that storage, and no message reaches a tab that is frozen or at another site.
// So the storage that all tabs share has the id of the visit: the time from one logout to the next.
// A login holds only during the visit in which it began. The id is no secret. If it is lost, all
// logins end.

const CREDENTIALS = "mq9.credentials";
const SESSION = "mq9.session"; // of single sign-on
const TAB_VISIT = "mq9.visit";

export const consoleUrl = new URL("./", location.href);
const VISIT = `mq9.visit ${consoleUrl.pathname}`;
const LOGGED_OUT = `mq9.logged-out ${consoleUrl.pathname}`;

const tabContent = () =>
  [CREDENTIALS, SESSION, TAB_VISIT].map((key) => sessionStorage.getItem(key)).join("\n");
let knownContent = tabContent();

function beginVisit() {
  localStorage.setItem(VISIT, crypto.getRandomValues(new BigUint64Array(1))[0]);
}

export function currentVisit() {
  if (!localStorage.getItem(VISIT)) beginVisit();
  return localStorage.getItem(VISIT);
}

/** End the logins of all tabs. */
export function endVisit() {
  localStorage.setItem(LOGGED_OUT, "true");
  beginVisit();
}

export const hasMissedLogout = () => sessionStorage.getItem(TAB_VISIT) !== currentVisit();

/** Whether nobody has logged in at the provider since the last logout. */
export const isProviderLoginDue = () => Boolean(localStorage.getItem(LOGGED_OUT));
export const onProviderLogin = () => localStorage.removeItem(LOGGED_OUT);

/** Whether another page in this tab's history has changed the login while this one was away. */
export const isPageOutdated = () => tabContent() !== knownContent;

export const storedLogin = () => ({
  credentials: JSON.parse(sessionStorage.getItem(CREDENTIALS) ?? "{}"),
  session: JSON.parse(sessionStorage.getItem(SESSION)),
});

export function storeLogin({ credentials, session }) {
  sessionStorage.setItem(CREDENTIALS, JSON.stringify(credentials));
  sessionStorage.setItem(SESSION, JSON.stringify(session));
  knownContent = tabContent();
}

export function deleteLogin() {
  sessionStorage.removeItem(CREDENTIALS);
  sessionStorage.removeItem(SESSION);
  knownContent = tabContent();
}

/** Call it when the tab has nothing left of an earlier visit. */
export function joinVisit() {
  sessionStorage.setItem(TAB_VISIT, currentVisit());
  knownContent = tabContent();
}
