import { createStore } from "./store";
import { BROWSER_ZONE } from "./time";

const STORAGE_KEY = "boomerang.zone";
const storedZone = localStorage.getItem(STORAGE_KEY);

let cachedZones: string[] | undefined;
export const zones = () => (cachedZones ??= [...new Set([BROWSER_ZONE, "UTC", ...Intl.supportedValuesOf("timeZone")])]);

/** The time zone in which the user views and enters all times. */
export const viewerZone = createStore(storedZone && zones().includes(storedZone) ? storedZone : BROWSER_ZONE);

export function setViewerZone(zone: string) {
  viewerZone.set(zone);
  localStorage.setItem(STORAGE_KEY, zone);
}

/** The current time in Unix milliseconds, updated every second while the tab is visible. */
export const clock = createStore(Date.now());
// In unit tests, the timer can fire after the document is gone.
setInterval(() => globalThis.document?.hidden || clock.set(Date.now()), 1000);

let serverOffsetMs = 0;

/** Records how far the browser's clock is from the `Date` header of a response. */
export function observeServerDate(header: string | null) {
  const offsetMs = Date.parse(header ?? "") - Date.now();
  if (!Number.isNaN(offsetMs)) serverOffsetMs = offsetMs;
}

/** The server's time in Unix milliseconds. It lags by up to a second, plus the network's delay. */
export const serverNow = () => Date.now() + serverOffsetMs;
