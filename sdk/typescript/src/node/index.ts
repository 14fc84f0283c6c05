// The entry point for Node.js. It has the same exports as the default one. Only the files in this
// directory may use Node.js APIs.
/// <reference types="node" />
import { readFileSync } from "node:fs";
import { hostname } from "node:os";
import { format } from "node:util";

import { platform } from "../platform.js";
import { captureConsole, scope } from "./handlers.js";
import { NodeTransport } from "./transport.js";

platform.transport = (tls) => new NodeTransport(tls);
platform.readProc = (name) => {
  try {
    return readFileSync(`/proc/${name}`, "utf8");
  } catch {
    return undefined;
  }
};
platform.environment = process.env;
platform.process = { host: hostname(), pid: process.pid };
platform.writeInfo = (...args) => process.stderr.write(`${format(...args)}\n`);
platform.scope = scope;
platform.captureConsole = captureConsole;
platform.setImmediate = setImmediate;

export * from "../index.js";
