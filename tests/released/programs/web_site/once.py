# once.py
from functools import wraps

from pyraft import KeyReusedError, Replicated, RetryCache, command, query


class Refused(Exception):
    """A message for the user. Raise it before you change anything."""


class Once(Replicated, types=[Refused, RetryCache]):
    def __init__(self):
        self.retries = RetryCache()

    @query
    def ping(self) -> None: ...

    @staticmethod
    def per_form(method):
        @wraps(method)
        def run(self, retry, *args, **kwargs):
            def attempt():
                try:
                    return None, method(self, None, *args, **kwargs)
                except Refused as error:
                    return str(error), None

            if retry is None:  # The caller is another command, or a script.
                return method(self, None, *args, **kwargs)
            try:
                refusal, result = self.retries.once(*retry, attempt)
            except KeyReusedError:
                refusal = "This form was already sent with other values. Check its effect before you start again."
            if refusal is not None:
                raise Refused(refusal)
            return result

        run.is_once = True  # type: ignore[attr-defined]
        return command(run)
