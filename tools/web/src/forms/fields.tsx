// Draws the fields of a form.

import { Fragment } from 'preact';
import { useId, useLayoutEffect, useState } from 'preact/hooks';
import { type Field, isShown, pairOf, type Values } from '../actions/action';
import { examine, type Picked } from '../api/uploads';
import { bytes, messageOf, words } from '../format';
import { me } from '../state';
import { Prose } from '../ui/marks';

type OnChange = (key: string, value: string, picked?: Picked) => void;
interface Props {
  field: Field;
  value: string;
  onChange: OnChange;
}
interface Common {
  id: string;
  required: boolean;
  'aria-describedby'?: string;
}

function SizeInput({ field, value, onChange, common }: Props & { common: Common }) {
  const [lastUnit, setUnit] = useState('G');
  const [amount, unit] = [value.slice(0, -1), value.slice(-1) || lastUnit];
  const set = (digits: string, letter: string) => {
    setUnit(letter);
    onChange(field.key, digits && digits + letter);
  };
  return (
    <div class="size">
      <input
        {...common}
        inputMode="numeric"
        pattern="[1-9][0-9]*"
        title="A whole number"
        value={amount}
        onInput={(event) => set(event.currentTarget.value, unit)}
      />
      <select
        aria-label={`Unit of ${field.label}`}
        value={unit}
        onChange={(event) => set(amount, event.currentTarget.value)}
      >
        {[...'MGT'].map((letter) => (
          <option key={letter} value={letter}>
            {letter}iB
          </option>
        ))}
      </select>
    </div>
  );
}

function FileInput({ field, onChange, common }: Props & { common: Common }) {
  const [about, setAbout] = useState(
    field.placeholder ?? 'ISO, qcow2, raw, VMDK, VHD, VHDX, VDI or OVA. It may be compressed.',
  );
  async function pick(input: HTMLInputElement) {
    const file = input.files?.[0];
    onChange(field.key, '');
    if (!file) return;
    input.setCustomValidity('The file has not been read yet.');
    const picked = await examine(file);
    if (input.files?.[0] !== file) return;
    input.setCustomValidity('');
    setAbout(
      `${bytes(file.size)}, ${picked.format ? `recognised as ${picked.format}` : 'in the format that its name says'}.`,
    );
    onChange(field.key, file.name, picked);
  }
  return (
    <>
      <input
        {...common}
        type="file"
        onChange={(event) => pick(event.currentTarget).catch((error) => setAbout(messageOf(error)))}
      />
      <small role="status">{about}</small>
    </>
  );
}

const ATTACHMENT_BYTES_MAX = 64 << 10;

function Attachment({ field, onChange, common }: Props & { common: Common }) {
  async function read(input: HTMLInputElement) {
    const file = input.files?.[0] ?? new Blob();
    const isLarge = file.size > ATTACHMENT_BYTES_MAX;
    input.setCustomValidity(
      isLarge ? `The file has more than ${bytes(ATTACHMENT_BYTES_MAX)}.` : 'The file has not been read yet.',
    );
    if (isLarge) return;
    onChange(
      field.key,
      btoa(Array.from(new Uint8Array(await file.arrayBuffer()), (byte) => String.fromCharCode(byte)).join('')),
    );
    input.setCustomValidity('');
  }
  // An input that is shown again is empty, so its value must be too.
  useLayoutEffect(() => () => onChange(field.key, ''), []);
  return <input {...common} type="file" onChange={(event) => read(event.currentTarget)} />;
}

function Control(props: Props & { common: Common }) {
  const { field, value, onChange, common } = props;
  const { type, choices, min, max, placeholder } = field;
  const bound = {
    ...common,
    value,
    onInput: (event: Event) => onChange(field.key, (event.target as HTMLInputElement).value),
  };
  const text = { ...bound, placeholder, spellcheck: false, autocomplete: 'off', autocapitalize: 'off' as const };
  if (choices)
    return (
      <select {...bound}>
        {choices.map(pairOf).map(([key, label]) => (
          <option key={key} value={key}>
            {label}
          </option>
        ))}
      </select>
    );
  switch (type) {
    case 'size':
      return <SizeInput {...props} />;
    case 'file':
      return <FileInput {...props} />;
    case 'attachment':
      return <Attachment {...props} />;
    case 'lines':
      return <textarea {...text} rows={3} />;
    case 'number':
      return <input {...text} type="number" min={min ?? 0} max={max} />;
    case 'password':
      return <input {...text} type="password" minLength={min} autocomplete="new-password" />;
    case 'name':
      return (
        <input
          {...text}
          maxLength={64}
          pattern="[A-Za-z0-9._\-]+"
          title="Letters, digits, dots, hyphens and underscores"
        />
      );
    case 'email':
      return <input {...text} type="email" />;
    case 'url':
      return <input {...text} type="url" />;
    default:
      return <input {...text} type="text" />;
  }
}

/** A checkbox for each choice, in a list that scrolls. The second line of a choice's label describes it. */
function Checks({ field, value, onChange }: Props) {
  const ticked = new Set(words(value));
  const box = (keys: string[]) => (
    <input
      type="checkbox"
      checked={keys.every((key) => ticked.has(key))}
      onChange={(event) => {
        const next = new Set(ticked);
        for (const key of keys) next[event.currentTarget.checked ? 'add' : 'delete'](key);
        onChange(field.key, [...next].join(' '));
      }}
    />
  );
  return (
    <fieldset class="field check">
      <legend>{field.label}</legend>
      {field.shortcut && (
        // biome-ignore lint/a11y/noLabelWithoutControl: `box` makes the input
        <label>
          {box(field.shortcut.keys)}
          {field.shortcut.label}
        </label>
      )}
      <div class="names checks">
        {field.choices?.map(pairOf).map(([key, label]) => (
          // biome-ignore lint/a11y/noLabelWithoutControl: `box` makes the input
          <label key={key}>
            {box([key])}
            <span>
              {label.split('\n')[0]} <span class="muted">({label.split('\n')[1]})</span>
            </span>
          </label>
        ))}
      </div>
    </fieldset>
  );
}

function Labelled(props: Props) {
  const { field, value, onChange } = props;
  const id = useId();
  const common = { id, required: !field.optional, 'aria-describedby': field.hint ? `${id}-hint` : undefined };
  const hint = field.hint && (
    <small id={`${id}-hint`}>
      <Prose text={field.hint} />
    </small>
  );
  if (field.type === 'check')
    return (
      <div class="field check">
        <label>
          <input
            {...common}
            required={false}
            type="checkbox"
            checked={!!value}
            onChange={(event) => onChange(field.key, event.currentTarget.checked ? 'on' : '')}
          />
          {field.label}
        </label>
        {hint}
      </div>
    );
  if (field.type === 'checks') return <Checks {...props} />;
  // The second line of a card's label describes it.
  if (field.type === 'cards')
    return (
      <fieldset class="field">
        <legend>{field.label}</legend>
        <div class="choices">
          {field.choices?.map(pairOf).map(([key, label]) => (
            <label key={key}>
              <input type="radio" name={id} checked={key === value} onChange={() => onChange(field.key, key)} />
              <span>
                {label.split('\n')[0]}
                <small>{label.split('\n')[1]}</small>
              </span>
            </label>
          ))}
        </div>
      </fieldset>
    );
  return (
    <div class={field.half ? 'field half' : 'field'}>
      <div class="spread">
        <label for={id}>{field.label}</label>
        {field.optional && !field.choices && <small>optional</small>}
      </div>
      <Control {...props} common={common} />
      {hint}
    </div>
  );
}

export function Fields({ fields, values, onChange }: { fields: Field[]; values: Values; onChange: OnChange }) {
  const shown = fields.filter((field) => isShown(field, values));
  const folded = shown.filter((field) => field.more);
  const group = (all: Field[]) =>
    all.length > 0 && (
      <div class="fields">
        {all.map((field) => (
          <Fragment key={field.key}>
            {field.section && <h2>{field.section}</h2>}
            <Labelled field={field} value={values[field.key] ?? ''} onChange={onChange} />
          </Fragment>
        ))}
      </div>
    );
  return (
    <>
      {group(shown.filter((field) => !field.more))}
      {folded.length > 0 && (
        <details
          onInvalidCapture={(event) => {
            event.currentTarget.open = true;
          }}
        >
          <summary>More options</summary>
          {group(folded)}
        </details>
      )}
    </>
  );
}

/** The inputs that prove who one is. Password managers know them by their attributes. */
export function Credentials({ label, needsCode }: { label: string; needsCode?: boolean }) {
  return (
    <>
      <label class="field">
        {label}
        <input name="password" type="password" autocomplete="current-password" required />
      </label>
      {needsCode && (
        <label class="field">
          One-time code
          <input name="code" inputMode="numeric" autocomplete="one-time-code" required />
        </label>
      )}
    </>
  );
}

export function credentialsOf(form: HTMLFormElement) {
  const data = new FormData(form);
  return {
    name: String(data.get('user') ?? me.value?.name).trim(),
    password: String(data.get('password')),
    code: data.get('code')?.toString().replaceAll(' ', ''),
  };
}
