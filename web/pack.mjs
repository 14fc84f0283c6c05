// Gzips each file of dist in place, for the server binary to embed.
import { readdirSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs';
import { gzipSync } from 'node:zlib';

const at = (name) => new URL(`dist/${name}`, import.meta.url);
const files = () => readdirSync(at(''), { recursive: true }).filter((name) => statSync(at(name)).isFile());

for (const name of files().filter((name) => !name.endsWith('.gz'))) {
  writeFileSync(at(`${name}.gz`), gzipSync(readFileSync(at(name)), { level: 9 }));
  rmSync(at(name));
}
