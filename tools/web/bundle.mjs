// Makes dist/ from src/. All code is in one file, so that the page needs nothing more from a node that has died.

import { copyFileSync, existsSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { build } from 'esbuild';

rmSync('dist', { recursive: true, force: true });
const { metafile } = await build({
  entryPoints: [
    { in: 'src/main.tsx', out: 'app' },
    { in: 'src/style/all.css', out: 'app' },
  ],
  outdir: 'dist',
  bundle: true,
  minify: true,
  format: 'esm',
  target: 'es2022',
  loader: { '.woff2': 'file' },
  assetNames: '[name]',
  metafile: true,
  legalComments: 'eof',
});
for (const file of ['index.html', 'icon.svg']) copyFileSync(`src/${file}`, `dist/${file}`);

/** The name, source and licence texts of the package in a directory. */
function notice(root) {
  const { name, version, license, author } = JSON.parse(readFileSync(`${root}/package.json`, 'utf8'));
  // noVNC keeps further licences in these directories.
  const texts = [root, `${root}/docs`, `${root}/vendor/pako`].filter(existsSync).flatMap((dir) =>
    readdirSync(dir)
      .filter((file) => /^(licen[cs]e|authors)/i.test(file))
      .map((file) => readFileSync(`${dir}/${file}`, 'utf8')),
  );
  if (!texts.length)
    texts.push(`Copyright ${author?.name ?? author}. Under the ${license} licence, as printed in this file.`);
  return [
    `${'='.repeat(80)}\n${name} ${version} (${license})`,
    `Source: https://www.npmjs.com/package/${name}/v/${version}`,
    ...texts,
  ].join('\n\n');
}

const roots = Object.keys(metafile.inputs).flatMap((file) => file.match(/.*node_modules\/(?:@[^/]+\/)?[^/]+/) ?? []);
writeFileSync(
  'dist/licences.txt',
  ['The web console of Unibody contains these libraries.', ...[...new Set(roots)].sort().map(notice)].join('\n\n'),
);
