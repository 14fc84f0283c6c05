import { createStore } from "./store";
import { OWN_ZONE } from "./time";

const KEY = "boomerang.zone";
const chosen = localStorage.getItem(KEY);

let all: string[] | undefined;
export const zones = () => (all ??= [...new Set([OWN_ZONE, "UTC", ...Intl.supportedValuesOf("timeZone")])]);

/** The zone in which all times are shown and entered. */
export const viewerZone = createStore(chosen && zones().includes(chosen) ? chosen : OWN_ZONE);

export function chooseZone(zone: string) {
  viewerZone.set(zone);
  localStorage.setItem(KEY, zone);
}

/** Unix milliseconds, renewed each second. */
export const clock = createStore(Date.now());
setInterval(() => document.hidden || clock.set(Date.now()), 1000);
