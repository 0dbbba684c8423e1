// The icons, each one stroked path on a grid of 24.

const RING = 'M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0';
const PATHS = {
  logo: 'M6.5 6v7a5.5 5.5 0 0 0 11 0V6M12 6v6',
  overview: 'M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z',
  vm: 'M3 5h18v11H3zM8 20h8M12 16v4',
  node: 'M3 4h18v6H3zM3 14h18v6H3zM7 7h.1M7 17h.1',
  volume: 'M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0',
  image: `${RING}M10 12a2 2 0 1 0 4 0a2 2 0 1 0-4 0`,
  file: 'M6 3h8l4 4v14H6zM14 3v4h4',
  directory: 'M3 5h7l2 3h9v11H3z',
  network: 'M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM12 8v4M6 16v-4h12v4',
  backup: 'M3 4h18v5H3zM5 9v11h14V9M10 13h4',
  snapshot: 'M3 8h4l2-3h6l2 3h4v11H3zM9 13a3 3 0 1 0 6 0a3 3 0 1 0-6 0',
  activity: 'M3 12h4l3-7 4 14 3-7h4',
  drill: 'M12 3l8 3v6c0 4-3 7-8 9-5-2-8-5-8-9V6zM9 12l2 2 4-4',
  settings: 'M4 7h9M17 7h3M17 4v6M4 17h3M11 17h9M7 14v6',
  search: 'M4 10a6 6 0 1 0 12 0a6 6 0 1 0-12 0M15 15l5 5',
  menu: 'M4 6h16M4 12h16M4 18h16',
  more: 'M5 12h1v1H5zM11.5 12h1v1h-1zM18 12h1v1h-1z',
  close: 'M6 6l12 12M18 6L6 18',
  copy: 'M9 9h11v11H9zM5 15H4V4h11v1',
  check: 'M5 13l4 4L19 7',
  out: 'M10 4H5v16h5M10 12h10M16 8l4 4-4 4',
  bell: 'M4 17h16l-2-3V9a6 6 0 0 0-12 0v5zM10 21h4',
  key: 'M3 12a4 4 0 1 0 8 0a4 4 0 1 0-8 0M11 12h10v4M17 12v3',
  good: `${RING}M8 12l3 3 5-6`,
  warn: 'M12 4l10 16H2zM12 10v4M12 17h.1',
  bad: `${RING}M9 9l6 6M15 9l-6 6`,
  busy: `${RING}M12 7v5l3 2`,
  plain: `${RING}M12 11v5M12 8h.1`,
};

export type IconName = keyof typeof PATHS;
export const Icon = ({ name }: { name: IconName }) => (
  <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
    <path d={PATHS[name]} />
  </svg>
);
export const Brand = () => (
  <span class="brand">
    <Icon name="logo" />
    Unibody
  </span>
);
