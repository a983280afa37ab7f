"""The oracle for the ordinary programs: each call does what it says, and there is no journal."""

import asyncio
import contextlib
import inspect
from types import SimpleNamespace

from live.contract.ordinary_programs import REJECTED, hang, world

from agentbook import ModelError


class PlainRun:
    """The counterpart of `WorkflowContext`. A retry keeps the `completed` steps of earlier attempts."""

    def __init__(self, answers):
        self.answers = answers
        self.completed = {}
        self.kept = {}
        self.limit = None

    async def step(self, name, function, *args, replay=None, timeout=None, repeat=None, on_unknown=None, **kwargs):
        if name in self.kept:
            return self.kept[name]
        async with asyncio.timeout(timeout):
            if inspect.iscoroutinefunction(function):
                value = await function(*args, **kwargs)
            else:
                value = await asyncio.to_thread(function, *args, **kwargs)
        self.completed[name] = value
        return value

    async def sleep(self, name, seconds):
        await asyncio.sleep(0)

    async def ask(self, name, prompt, schema, timeout):
        if name not in self.answers:
            raise TimeoutError
        return self.answers[name]

    def timeout(self, name, seconds):
        self.limit = asyncio.timeout(seconds)
        return self.limit

    async def parallel(self, *tasks):
        values = await asyncio.gather(*tasks, return_exceptions=True)
        errors = [value for value in values if isinstance(value, Exception)]
        if errors:
            raise ExceptionGroup("Some tasks failed.", errors)
        return values

    async def first_completed(self, name, *tasks):
        done, _ = await asyncio.wait(map(asyncio.create_task, tasks), return_when=asyncio.FIRST_COMPLETED)
        return SimpleNamespace(value=done.pop().result())

    @contextlib.asynccontextmanager
    async def saga(self):
        with contextlib.ExitStack() as compensations:

            async def do(name, function, *args, undo):
                compensations.callback(undo, function(*args))

            yield SimpleNamespace(do=do)
            compensations.pop_all()

    async def agent(self, name, script, prompt, repeat=None):
        *calls, answer = script
        for function, arguments in calls:
            with contextlib.suppress(ValueError):  # the model sees a tool's error
                function(**arguments)
        if answer is REJECTED:
            raise ModelError("The request was rejected.")
        return answer


class PlainLibrary:
    """The counterparts of what a program uses besides its run."""

    def __init__(self, run):
        self.run = run
        self.Task = run.step

    def agent(self, name, script):
        return script

    async def start(self, function, value, **options):
        return asyncio.create_task(function(self.run, value))

    async def outlast_timeout(self):
        self.run.limit.reschedule(0)
        await hang()


async def run_as_plain_python(program):
    """Return the result of a program, once each task that it has left behind has ended or hangs for good."""
    run = PlainRun(program.answers)
    world.reset(PlainLibrary(run))
    result = await _with_retries(program, run)
    while asyncio.all_tasks() - world.hanging != {asyncio.current_task()}:  # noqa: ASYNC110 - no event exists
        await asyncio.sleep(0.001)
    return result


async def _with_retries(program, run):
    for _ in range(program.attempts - 1):
        with contextlib.suppress(ValueError):
            return await asyncio.create_task(program.function(run, None))
        run.kept = dict(run.completed)
    return await asyncio.create_task(program.function(run, None))
