// The form of an action: its fields, its command, and then its progress, error or result.

import { effect, untracked } from '@preact/signals';
import type { ComponentChildren } from 'preact';
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { type Action, commandsOf, type Files, type Values, valuesOf } from '../actions/action';
import { Cancelled, runSteps } from '../actions/run';
import { hasStatus, revision } from '../api/client';
import { logInAgain } from '../api/logout';
import type { Picked } from '../api/uploads';
import { messageOf } from '../format';
import { go } from '../router';
import { me, tasks } from '../state';
import { Copyable } from '../ui/copyable';
import { closeDialog, openDialog } from '../ui/dialog';
import { Notice, Prose } from '../ui/marks';
import { Names } from '../ui/names';
import { TaskProgress } from '../ui/progress';
import { toast } from '../ui/toasts';
import { Credentials, credentialsOf, Fields } from './fields';

interface Props {
  action: Action;
  preset?: Values;
  onClose?: () => void;
}

/** Milliseconds for which the page watches work that goes on. */
const WATCH = 3_600_000;

/** Says that an action has begun, and that it is done once that is true. */
function announce({ title, background, isDone }: Action, values: Values) {
  const done = () => toast('good', `Done: ${title}`);
  if (!isDone) return background || done();
  if (isDone(values)) return done();
  if (!background) toast('busy', `Begun: ${title}`);
  const stop = effect(() => {
    if (!isDone(values)) return;
    stop();
    untracked(done);
  });
  setTimeout(stop, WATCH);
}

/** Fails unless the action's objects are still those that the user chose. */
async function checkObjects(action: Action, values: Values) {
  const objection = (await action.recheck?.(values)) || action.outdated?.(values);
  if (!objection) return;
  // The list behind the dialog has to show what is there now.
  revision.value++;
  throw new Error(objection);
}

/** Runs an action. If the form is gone by the end, a toast tells the outcome. */
function useRun({ action, onClose }: Props) {
  const [run, setRun] = useState<{ busy?: boolean; task?: string; error?: string }>({});
  const [needsLogin, setNeedsLogin] = useState(false);
  const isThere = useRef(true);
  useLayoutEffect(
    () => () => {
      isThere.current = false;
    },
    [],
  );

  async function start(form: HTMLFormElement, values: Values, files: Files) {
    const problem = action.problem?.(values);
    if (problem) return setRun({ error: problem });
    const leave = () => {
      if (!isThere.current) return;
      isThere.current = false;
      onClose?.();
      if (action.next) go(action.next(values));
    };
    setRun({ busy: true });
    try {
      if (needsLogin) {
        await logInAgain(credentialsOf(form));
        setNeedsLogin(false);
      }
      await checkObjects(action, values);
      if (action.background) {
        leave();
        toast('busy', `Begun: ${action.title}`);
      }
      const answer = await runSteps(action.plan(values, files), !!action.inOrder, (task) =>
        setRun({ busy: true, task }),
      );
      if (action.followUp) return openAction(action.followUp(answer as never));
      const result = action.result?.(answer as never);
      if (result) setRun({});
      if (result) return openDialog(action.title, <Outcome>{result}</Outcome>);
      announce(action, values);
      leave();
    } catch (error) {
      if (!isThere.current)
        return toast(error instanceof Cancelled ? 'plain' : 'bad', `${action.title}: ${messageOf(error)}`);
      const asks = hasStatus(error, 428) && !needsLogin;
      if (asks) setNeedsLogin(true);
      setRun({ error: asks ? undefined : messageOf(error) });
    }
  }
  return { ...run, needsLogin, start };
}

const Outcome = ({ children }: { children: ComponentChildren }) => (
  <div class="stack">
    {children}
    <footer>
      <button type="button" class="primary" onClick={closeDialog}>
        Done
      </button>
    </footer>
  </div>
);

export function ActionForm(props: Props) {
  const { action, preset, onClose } = props;
  const [typed, setTyped] = useState(preset ?? {});
  const [files, setFiles] = useState<Files>({});
  const { busy, task, error, needsLogin, start } = useRun(props);
  const form = useRef<HTMLFormElement>(null);
  useEffect(() => form.current?.querySelector<HTMLElement>('[name=password]')?.focus(), [needsLogin]);
  const fields = (action.fields ?? []).concat(
    action.confirm ? { key: 'confirm', label: `Type “${action.confirm}” to confirm` } : [],
  );
  const values = valuesOf(fields, typed);
  const command = commandsOf(action.plan(values, files));
  const running = task && tasks.value.find(({ id }) => id === task);
  // While it runs, the action itself may delete or rename its object.
  const outdated = !busy && action.outdated?.(values);
  function change(key: string, value: string, picked?: Picked) {
    // An ISO that is picked for a new VM is an installer.
    setTyped((old) => ({ ...old, [key]: value, ...(picked?.format === 'iso' && { kind: 'iso' }) }));
    setFiles((old) => ({ ...old, [key]: picked }));
    if (key === 'file' || key === 'from') action.onPick?.(picked);
  }
  return (
    <form
      ref={form}
      class="action"
      onSubmit={(event) => {
        event.preventDefault();
        if (!busy) start(event.currentTarget, values, files);
      }}
    >
      <div class="stack">
        {action.text && (
          <div class="muted">{typeof action.text === 'string' ? <Prose text={action.text} /> : action.text}</div>
        )}
        {action.lists?.map((list) => list.names.length > 0 && <Names key={list.label} {...list} />)}
        <Fields fields={fields} values={values} onChange={change} />
      </div>
      <div class="stack">
        {action.note?.(values)}
        {command && <Copyable label="On the command line" text={command} />}
        {needsLogin && (
          <>
            <Notice tone="plain" text="This change needs your password again." />
            <Credentials label="Your password" needsCode={me.value?.totp} />
          </>
        )}
        {running && <TaskProgress task={running} />}
        <div class="stack ending">
          <Notice tone="bad" text={error ?? outdated} />
          <footer>
            {onClose && (
              <button type="button" onClick={onClose}>
                {busy ? 'Continue in background' : 'Cancel'}
              </button>
            )}
            <button
              type="submit"
              class={action.danger || action.confirm ? 'danger' : 'primary'}
              aria-disabled={busy}
              disabled={!!outdated || (!!action.confirm && values.confirm !== action.confirm)}
            >
              {busy ? 'Working…' : action.label}
            </button>
          </footer>
        </div>
      </div>
    </form>
  );
}

export const openAction = (action: Action) =>
  action.opens
    ? go(action.opens)
    : openDialog(action.title, <ActionForm key={action.title} action={action} onClose={closeDialog} />);
