// Puts the short names of disks in place of their identities and paths, except in commands.

import { diskName, disks } from '../state';

export const readable = (text: string) =>
  text.replace(/`[^`]*`|\b[0-9a-f]{32}\b|\/[^\s,;]+/g, (word) => {
    const disk = disks.peek().find((one) => one.uuid === word || one.name === word);
    return disk ? diskName(disk) : word;
  });
