"""Former location of the checks for server IDs and addresses, kept so that existing imports work."""

from ._addresses import check_dialable as check_callable
from ._addresses import check_new_address, check_new_id, split_address
from ._addresses import client_address as reachable
from ._addresses import display_name as shown
from ._addresses import is_ip_for_hostname as is_number_for_name
from ._addresses import is_wildcard_host as is_everywhere

__all__ = [
    "check_callable",
    "check_new_address",
    "check_new_id",
    "is_everywhere",
    "is_number_for_name",
    "reachable",
    "shown",
    "split_address",
]
