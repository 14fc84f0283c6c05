// The entry point for Node.js. It has the same exports as the default one. Only the files in this
// directory may use Node.js APIs.
/// <reference types="node" />
import { webcrypto } from "node:crypto";

import { platform } from "../platform.js";
import { NodeTransport } from "./transport.js";

platform.crypto = webcrypto as Crypto;
platform.transport = (tls) => new NodeTransport(tls);

export * from "../index.js";
