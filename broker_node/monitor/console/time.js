// Times for people. All of them are in the zone of the browser, and name it.
const BROKER_TIME = /\b(\d{4}-\d\d-\d\d) (\d\d:\d\d(?::\d\d)?) UTC\b/g;
const WITH_ZONE = { timeZoneName: "short" };

/** The zone in which a person types a time, such as Europe/Berlin. */
export const ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone;

export const timeText = (milliseconds) =>
  new Date(milliseconds).toLocaleString(undefined, WITH_ZONE);

/** Like `timeText`, without the date. */
export const clockText = (milliseconds) =>
  new Date(milliseconds).toLocaleTimeString(undefined, WITH_ZONE);

/** A sentence of the broker, which writes its times in UTC. Not for what a client has written. */
export const withLocalTimes = (text) =>
  text?.replace(BROKER_TIME, (written, date, time) => {
    const milliseconds = Date.parse(`${date}T${time}Z`);
    return Number.isNaN(milliseconds) ? written : timeText(milliseconds);
  });
