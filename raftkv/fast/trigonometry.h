/* raftkv/geo/trigonometry.py in C, for the same arguments. Its results are stored, so both must agree in every bit. */
#pragma once

double exact_sin(double angle);
double exact_cos(double angle);
double exact_asin(double ratio);
