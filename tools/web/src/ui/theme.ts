// Light or dark: as the system says, unless the user has chosen.

import { computed, effect, signal } from '@preact/signals';

/** `light`, `dark`, or empty. */
export const theme = signal(localStorage.getItem('unibody.theme') ?? '');
const system = matchMedia('(prefers-color-scheme: dark)');
const systemIsDark = signal(system.matches);
export const isDark = computed(() => (theme.value ? theme.value === 'dark' : systemIsDark.value));

system.addEventListener('change', () => {
  systemIsDark.value = system.matches;
});
effect(() => {
  localStorage.setItem('unibody.theme', theme.value);
  document.documentElement.classList.toggle('dark', isDark.value);
});
