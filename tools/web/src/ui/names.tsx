// A list of any length in a dialog. It scrolls by itself, so that the rest of the dialog stays in view.

import { useId } from 'preact/hooks';

export function Names({ label, names }: { label: string; names: string[] }) {
  const id = useId();
  return (
    <div class="field">
      <span id={id}>{label}</span>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard has to be able to scroll it */}
      <ul class="names" tabIndex={0} aria-labelledby={id}>
        {names.map((name) => (
          <li key={name}>{name}</li>
        ))}
      </ul>
    </div>
  );
}
