// A text with a button that copies it.

import { useState } from 'preact/hooks';
import { Icon } from './icon';
import { complain } from './toasts';

export function Copyable({ label, text }: { label: string; text: string }) {
  const [copied, setCopied] = useState('');
  const copy = () => navigator.clipboard.writeText(text).then(() => setCopied(text), complain);
  return (
    <div class="copyable">
      <div class="grow">
        <small>{label}</small>
        {/* biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard has to be able to scroll it */}
        <pre tabIndex={0}>
          {text.split(/(?<= )(--[a-z-]+)/).map((part, index) =>
            index % 2 ? (
              <span key={index} class="flag">
                {part}
              </span>
            ) : (
              part
            ),
          )}
        </pre>
      </div>
      <button
        type="button"
        class="quiet square"
        aria-label={copied === text ? 'Copied' : `Copy: ${label}`}
        onClick={copy}
      >
        <Icon name={copied === text ? 'check' : 'copy'} />
      </button>
    </div>
  );
}
