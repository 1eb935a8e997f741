"""Services that fail a given number of times, for tests of retries."""


class Down(Exception):
    pass


class Services:
    """Each service in `outages` fails that often. `used` lists the successful calls."""

    def __init__(self, **outages):
        self.outages, self.used = outages, []

    async def use(self, name, failure=Down):
        if self.outages.get(name):
            self.outages[name] -= 1
            raise failure(f"{name} is down")
        self.used.append(name)
        return name

    async def step(self, task, name):
        return await task.step(name, self.use, name)
