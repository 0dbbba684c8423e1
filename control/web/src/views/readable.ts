// Puts the names of disks in place of their identities.

import { diskName, disks } from '../state';

export const readable = (text: string) =>
  text.replace(/\b[0-9a-f]{32}\b/g, (uuid) => {
    const disk = disks.peek().find((one) => one.uuid === uuid);
    return disk ? `${diskName(disk)} of ${disk.node}` : uuid.slice(0, 8);
  });
