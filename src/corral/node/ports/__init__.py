"""The ports and services of programs, in corrald."""
