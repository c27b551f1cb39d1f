"""The longest names, texts and files that corral accepts. docs/reference/sizes.md has the table for users.

A name identifies something, so a name that is too long is refused, by the client and again by the server. A free text
only informs people, so it is cut. A limit may rise in a later version; it never falls.
"""

from typing import Final

# --- names, in bytes of UTF-8 ----------------------------------------------------------------------------------------

NAME_MAX: Final = 64  # a lock, lockspace, process group, fence device, fence method or parameter of an agent
CLUSTER_NAME_MAX: Final = 32
NODE_NAME_MAX: Final = 255  # every host name fits
CHANNEL_MAX: Final = 64
TOPIC_MAX: Final = 256  # also a pattern
SERVICE_GROUP_MAX: Final = 80  # a prefix such as `dlm:` and a name
UNIT_NAME_MAX: Final = 600  # the identifier of a disk
ADDRESS_MAX: Final = 300  # at which a participant listens
QUESTION_MAX: Final = 256  # a question to corrald, and the name of each of its arguments
ARGUMENT_MAX: Final = 4096  # a text among the arguments of a question
ARGUMENTS_MAX: Final = 1 << 16  # all arguments of a question, encoded
PARAMETER_MAX: Final = 4096  # the value of a parameter of a fence agent, and the path of an agent
TOOZ_GROUP_MAX: Final = 4096
PATH_MAX: Final = 1 << 16  # in corral.files; above the limit of Linux, because a tree may be deeper

# --- free texts, in characters ---------------------------------------------------------------------------------------

PURPOSE_MAX: Final = 64  # of a participant
PROGRAM_MAX: Final = 100  # the pid and the name of a program that has a lock
REASON_MAX: Final = 200  # of an operator who fences a node
WAITS_MAX: Final = 300  # the cause for which a participant waits
NOTICE_MAX: Final = 1000  # of a participant, for the log
SENTENCE_MAX: Final = 4000  # an entry of the event log, or an error that corrald returns
LOG_LINE_MAX: Final = 32 << 10  # it always fits into one datagram to the journal
QUOTED_MAX: Final = 300  # a wrong name that an error repeats

# --- files -----------------------------------------------------------------------------------------------------------

FILE_MAX: Final = 1 << 20  # bytes of a configuration, a certificate or a key
RECORDING_MAX: Final = 256 << 20  # characters of a file for `corral dlm replay`
TOML_DEPTH_MAX: Final = 12  # parts of a key, and arrays and tables within each other; a configuration needs at most 9
TOML_ITEMS_MAX: Final = 20_000  # parts of keys, values, arrays and tables together
TOML_WORD_MAX: Final = 128  # characters of a number, or of a key without quotes
TOML_TEXT_MAX: Final = 1 << 16  # characters in quotes
TOML_TABLE_MAX: Final = 256  # keys of one table: tomlkit needs quadratic time to write it
PROGRAM_WORDS_MAX: Final = 1000  # of the command that reports the membership
VOTES_MAX: Final = 1_000  # of one node
