"""Programs made up at random of what people write: groups, pools, loops, races and tries, with steps that may fail.

They may wait, too: for a time and for people, with a limit or without one. A program is a list, so that it can be the
input of a run; `perform` does what it says.
"""

import asyncio
from itertools import count


def a_program(rng, *with_):
    """Draw a program.

    Args:
        with_: what it has beside steps in rows, groups and pools: ``failures``, ``races``, ``equal`` calls, ``waits``.
    """
    steps, waits, numbers = [], [], count()
    kinds = ["step", "row", "row", "group", "group", "pool"]
    kinds += ["try", "tries"] * ("failures" in with_) + ["race", "race"] * ("races" in with_)
    kinds += ["wait", "wait", "limit", "limit", "either", "holds"] * ("waits" in with_)

    def step(safe):
        # A safe one fails always or never: it may be asked more often than its answer is heard.
        fails = rng.choice((0, 0, 99) if safe else (0, 0, 0, 1, 2, 99)) if "failures" in with_ else 0
        steps.append(["step", f"s{next(numbers)}", safe, fails, rng.randrange(6)])
        return steps[-1]

    def wait():
        waits.append(name := f"w{len(waits)}")
        if rng.random() < 0.4:
            return ["nap", name, rng.choice((0.01, 1, 3))]
        answered, limit = rng.choice(((0, None), (2, None), (1, 2), (2, 1), (2, 2), (None, 1)))
        return ["ask", name, answered, limit]

    def block(depth):
        kind = rng.choice(kinds) if depth else rng.choice(["step"] * 3 + ["wait"] * ("waits" in with_))
        if kind == "wait":
            return wait()
        if kind == "either":
            return [kind, *rng.sample([wait(), block(0), step(rng.random() < 0.3)], 3)]
        if kind == "limit":
            waits.append(name := f"w{len(waits)}")
            how = rng.choice(("timeout", "wait_for", "named"))
            return [kind, name, how, rng.choice((0.01, 1, 2, 4)), block(depth - 1), step(safe=False)]
        if kind == "holds":
            held, release = block(depth - 1), step(safe=False)
            release[3:] = 0, 1
            return [kind, held, release]
        if kind == "step":
            return rng.choice(steps) if steps and "equal" in with_ and rng.random() < 0.3 else step(rng.random() < 0.3)
        if kind == "race":
            pay = [*step(safe=False)[:3], 0, 1]
            steps.pop()  # whom it pays is an argument, too: it never comes again
            return [
                kind,
                rng.random() < 0.5,
                pay,
                *(["step", f"{pay[1]}.{n}", True, 0, rng.randrange(9)] for n in range(rng.randint(2, 3))),
            ]
        count = {"try": 2, "tries": 1}.get(kind) or rng.randint(2, 3)
        return [kind, *(block(depth - 1) for _ in range(count))]

    return ["row", *(block(2) for _ in range(2))]


async def perform(program, do, seen, run=None, moment=1.0):
    """Do what a program says; what it returns.

    Args:
        do: does a step: ``do(name, safe, fails, takes, *more)``.
        seen: filled with what each step and wait said, in the order in which the program heard it.
        run: waits.
        moment: the seconds of one moment, in which waits are measured.
    """
    kind, *parts = program

    def goes_on(each):
        return perform(each, do, seen, run, moment)

    match kind:
        case "nap":
            name, takes = parts
            await run.sleep(name, takes * moment)
            seen.append(f"{name} is over")
            return seen[-1]
        case "ask":
            name, answered, limit = parts
            try:
                said = await run.ask(name, f"after {answered}", timeout=limit and limit * moment)
            except TimeoutError:
                said = "nobody"
            seen.append(f"{name}: {said}")
            return seen[-1]
        case "limit":
            name, how, limit, within, instead = parts
            try:
                if how == "wait_for":
                    return await asyncio.wait_for(goes_on(within), limit * moment)
                async with asyncio.timeout(limit * moment) if how == "timeout" else run.timeout(name, limit * moment):
                    return await goes_on(within)
            except TimeoutError:
                seen.append(f"{name} took too long")
                return await goes_on(instead)
        case "holds":
            held, release = parts
            try:
                return await goes_on(held)
            finally:
                await goes_on(release)
        case "either":
            tasks = [asyncio.create_task(goes_on(each)) for each in parts]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for each in tasks:
                    each.cancel()
                ends = await asyncio.gather(*tasks, return_exceptions=True)
            return next(str(end) for end, task in zip(ends, tasks, strict=True) if task in done)
        case "step":
            try:
                said = await do(*parts)
            except ValueError as error:
                seen.append(str(error))
                raise
            seen.append(said)
            return said
        case "row":
            return [await goes_on(each) for each in parts]
        case "group" | "pool":
            slots = asyncio.Semaphore(2 if kind == "pool" else len(parts))

            async def one(each):
                async with slots:
                    return await goes_on(each)

            ends = await asyncio.gather(*map(one, parts), return_exceptions=True)
            for end in ends:
                if isinstance(end, BaseException):
                    raise end
            return ends
        case "try":
            try:
                return await goes_on(parts[0])
            except ValueError:
                return await goes_on(parts[1])
        case "tries":
            for left in (2, 1, 0):
                try:
                    return await goes_on(parts[0])
                except ValueError:
                    if not left:
                        raise
        case "race":
            in_order, pay, *runners = parts
            tasks = [asyncio.create_task(goes_on(each)) for each in runners]
            if in_order:
                winner = await next(iter(asyncio.as_completed(tasks)))
            else:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                winner = next(task for task in tasks if task in done).result()
            paid = await goes_on([*pay, winner])
            await asyncio.gather(*tasks)
            return paid
    raise AssertionError(program)
