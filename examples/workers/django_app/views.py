"""The Django front end."""

from collections.abc import Callable

from cluster import RequestError, ask, authenticate, bounded, explain, retry_key, submit
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST, require_safe
from queries import ReadableSeats
from seats import Record, Seats

from pyraft import RaftError


def respond(status: int, body: Record | None) -> HttpResponse:
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else {}
    return JsonResponse(body, status=status, headers=headers, safe=False)


class ClusterMiddleware:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        try:
            authenticate(request.headers.get("Authorization"))
        except RequestError as error:  # Django passes only the errors of views to process_exception.
            return respond(*explain(error))
        return self.get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        return respond(*explain(error)) if isinstance(error, RequestError | RaftError) else None


@csrf_exempt
@require_POST
def hold(request: HttpRequest, seat: str) -> HttpResponse:
    key, owner = retry_key(request.headers.get), bounded("owner", request.GET.get("owner"))
    return respond(*submit(key, Seats.hold, bounded("seat", seat), owner, 600))


@csrf_exempt
@require_POST
def buy(request: HttpRequest, seat: str) -> HttpResponse:
    key, owner = retry_key(request.headers.get), bounded("owner", request.GET.get("owner"))
    return respond(*submit(key, Seats.buy, bounded("seat", seat), owner))


@require_safe
def get(request: HttpRequest, seat: str) -> HttpResponse:
    return respond(200, ask(ReadableSeats.lookup, seat))


urlpatterns = [path("seats/<seat>/hold", hold), path("seats/<seat>/buy", buy), path("seats/<seat>", get)]
