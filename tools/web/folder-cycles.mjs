// Fails if a folder of src/ is part of an import cycle with its siblings. Biome finds only cycles between files.

import { readdirSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';

/** For each file or folder, the siblings that it imports, each with one example. */
const imports = new Map();
for (const name of readdirSync('src', { recursive: true }).filter((name) => /\.tsx?$/.test(name))) {
  const file = join('src', name);
  for (const [, target] of readFileSync(file, 'utf8').matchAll(/\b(?:from |import[ (])'(\.[^']*)'/g)) {
    const paths = [file.replace(/\.tsx?$/, ''), join(dirname(file), target)].map((path) => path.split('/'));
    const depth = paths[0].findIndex((part, index) => part !== paths[1][index]);
    const [from, to] = paths.map((parts) => parts.slice(0, depth + 1).join('/'));
    imports.set(from, { ...imports.get(from), [to]: `${file} imports ${target}` });
  }
}

function visit(entry, trail) {
  if (trail.includes(entry)) {
    const cycle = trail.slice(trail.indexOf(entry));
    console.error(`import cycle: ${[...cycle, entry].join(' -> ')}`);
    for (const [index, from] of cycle.entries()) console.error(`  ${imports.get(from)[cycle[index + 1] ?? entry]}`);
    process.exit(1);
  }
  for (const next of Object.keys(imports.get(entry) ?? {})) visit(next, [...trail, entry]);
  imports.delete(entry);
}
for (const entry of imports.keys()) visit(entry, []);
