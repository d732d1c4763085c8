"""A Ray Serve endpoint that looks up the state of the pipeline "count-logins". Each replica loads it once."""

from typing import Any

from ray import serve

import raftlog


class Logins:
    def __init__(self, logins: raftlog.Table) -> None:
        self.logins = logins
        logins.catch_up()  # loads the state before the first request

    async def __call__(self, request: Any) -> Any:
        return self.logins.get(request.query_params["user"], 0)


log = raftlog.connect()
deployment = serve.deployment(ray_actor_options={"num_cpus": 0})(Logins)
serve.run(deployment.bind(log.state("count-logins", key_serde=raftlog.serde.string)))
