// Prepares what Vite has built for embedding: gzips each file of dist in place, and lists them in dist/files.rs.
// Only the server's main file includes that list. A build script would recompile the whole library after each change.
import { readdirSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs';
import { gzipSync } from 'node:zlib';

const at = (name) => new URL(`dist/${name}`, import.meta.url);
const files = () => readdirSync(at(''), { recursive: true }).filter((name) => statSync(at(name)).isFile());

rmSync(at('files.rs'), { force: true });
for (const name of files().filter((name) => !name.endsWith('.gz'))) {
  writeFileSync(at(`${name}.gz`), gzipSync(readFileSync(at(name)), { level: 9 }));
  rmSync(at(name));
}
const rows = files()
  .sort()
  .map((name) => `    ("${name.slice(0, -3)}", include_bytes!("${name}")),\n`);
writeFileSync(at('files.rs'), `// Written by pack.mjs.\n&[\n${rows.join('')}]\n`);
