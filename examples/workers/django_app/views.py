"""The Django front end."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from cluster import RequestError, ask, authenticate, bounded, explain, present, retry_key, submit
from django.contrib.auth.decorators import login_not_required
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST, require_safe
from queries import ReadableSeats
from seats import Seats

from pyraft import RaftError


def respond(status: int, body: dict[str, Any] | None) -> HttpResponse:
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else {}
    return JsonResponse(body, status=status, headers=headers, safe=False)


def api(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Require a caller's token, and explain errors. The site's other views are not affected."""

    @wraps(view)
    def run(request: HttpRequest, *args: object, **kwargs: object) -> HttpResponse:
        try:
            authenticate(request.headers.get("Authorization"))
            return view(request, *args, **kwargs)
        except (RequestError, RaftError) as error:
            return respond(*explain(error))

    return login_not_required(csrf_exempt(run))  # The token replaces both.


@api
@require_POST
def hold(request: HttpRequest, seat: str) -> HttpResponse:
    key, owner = retry_key(request.headers.get), bounded("owner", request.GET.get("owner"))
    return respond(*present(submit(key, Seats.hold, bounded("seat", seat), owner, 600)))


@api
@require_POST
def buy(request: HttpRequest, seat: str) -> HttpResponse:
    key, owner = retry_key(request.headers.get), bounded("owner", request.GET.get("owner"))
    return respond(*present(submit(key, Seats.buy, bounded("seat", seat), owner)))


@api
@require_safe
def get(request: HttpRequest, seat: str) -> HttpResponse:
    return respond(*present(ask(ReadableSeats.lookup, seat)))


urlpatterns = [path("seats/<seat>/hold", hold), path("seats/<seat>/buy", buy), path("seats/<seat>", get)]
