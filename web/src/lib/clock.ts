import { createStore } from "./store";

const KEY = "boomerang.zone";
const own = Intl.DateTimeFormat().resolvedOptions().timeZone;

export const ZONES = [...new Set([own, "UTC", ...Intl.supportedValuesOf("timeZone")])];

/** The zone in which all times are shown and entered. */
export const viewerZone = createStore(ZONES.find((zone) => zone === localStorage.getItem(KEY)) ?? own);

export function chooseZone(zone: string) {
  viewerZone.set(zone);
  localStorage.setItem(KEY, zone);
}

/** Unix milliseconds, renewed each second. */
export const clock = createStore(Date.now());
setInterval(() => document.hidden || clock.set(Date.now()), 1000);
